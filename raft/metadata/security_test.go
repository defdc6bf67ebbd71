package metadata

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// numbered stands for a fingerprint, a digest or a certificate.
func numbered(n int) []byte { return binary.BigEndian.AppendUint64(make([]byte, 24), uint64(n)) }

func identity(text string) *metapb.Identity {
	id, _ := metapb.ParseIdentity(text)
	return id
}

func keyOf(owner string, n int) *metapb.Credential {
	c := &metapb.Credential{Identity: identity(owner), Fingerprint: numbered(n), ExpiresAt: math.MaxInt64, Lifetime: int64(metapb.MaxCertificateLifetime)}
	if isServer(c) {
		c.SealingKey, c.SealedCaKey = make([]byte, maxSealingKey), make([]byte, maxSealedKey)
	}
	return c
}

func firstSecurity(mode metapb.TLSMode, nodes ...string) *metapb.Security {
	s := &metapb.Security{Version: 1, Trust: &metapb.Trust{Mode: mode, Ca: numbered(1)}, CertificateLifetime: int64(metapb.DefaultCertificateLifetime)}
	for i, name := range nodes {
		s.Credentials = append(s.Credentials, keyOf("server:"+name, len(nodes)-i))
		s.Credentials[i].ExpiresAt = 0
	}
	return s
}

func bootstrapped(t *testing.T, first *metapb.Security) *checked {
	s := newChecked(t)
	s.must(&metapb.Command{Level: Level, Kind: &metapb.Command_InitCluster{InitCluster: &metapb.InitCluster{
		ClusterId: id("c1"), ExtentSize: block.DefaultExtentSize, DefaultReplicas: 1, Security: first}}})
	return s
}

func secure(c *metapb.SecurityCommand) *metapb.Command {
	return &metapb.Command{Level: Level, Kind: &metapb.Command_Security{Security: c}}
}

func enableFor(nodes ...string) *metapb.Command {
	return secure(&metapb.SecurityCommand{Kind: &metapb.SecurityCommand_Enable{Enable: firstSecurity(metapb.TLSMode_TLS_PREPARING, nodes...)}})
}

func registerNode(name string) *metapb.Command {
	return &metapb.Command{Level: Level, Kind: &metapb.Command_PutNode{PutNode: &metapb.PutNode{Node: &metapb.Node{Name: name, Rack: "r1", Directory: "directory"}}}}
}

func putKey(owner string, n int) *metapb.Command {
	return secure(&metapb.SecurityCommand{Kind: &metapb.SecurityCommand_PutCredential_{PutCredential: &metapb.SecurityCommand_PutCredential{Credential: keyOf(owner, n)}}})
}

func addToken(n int) *metapb.Command {
	return secure(&metapb.SecurityCommand{Kind: &metapb.SecurityCommand_AddToken{AddToken: &metapb.JoinToken{Digest: numbered(n), ExpiresAt: math.MaxInt64}}})
}

func revokeIdentity(owner string, undo bool) *metapb.Command {
	return secure(&metapb.SecurityCommand{Kind: &metapb.SecurityCommand_Revoke{Revoke: &metapb.RevokeCredentialRequest{Identity: identity(owner), Undo: undo}}})
}

func rotateTo(ca int, servers []*metapb.Credential) *metapb.Command {
	start := &metapb.SecurityCommand_StartRotation{Ca: numbered(ca), CrossCertificate: numbered(ca)}
	for _, c := range servers {
		start.Servers = append(start.Servers, &metapb.Credential{Fingerprint: c.Fingerprint, SealingKey: c.SealingKey, SealedCaKey: c.SealedCaKey})
	}
	return secure(&metapb.SecurityCommand{Kind: &metapb.SecurityCommand_StartRotation_{StartRotation: start}})
}

func (s *checked) refuses(c *metapb.Command, want error) {
	s.t.Helper()
	if err := s.View().Try(c).Err; !errors.Is(err, want) {
		s.t.Fatalf("%.300v: got %v, want %v", c, err, want)
	}
}

func TestEnablingTLSRacesWithAJoin(t *testing.T) {
	s := prepared(t)
	s.refuses(addToken(1), ErrTLSOff)
	s.must(registerNode("n2"))
	for _, seen := range [][]string{{"n1"}, {"n1", "n3"}, {"n1", "n2", "n3"}} {
		s.refuses(enableFor(seen...), block.ErrUnavailable)
	}
	s.must(enableFor("n1", "n2"))
	s.refuses(enableFor("n1", "n2"), block.ErrUnavailable)
	s.refuses(registerNode("n3"), block.ErrPermission)
	before := s.View().Security()
	if s.must(registerNode("n1")); s.View().Security() != before {
		t.Error("a restart changed the security state")
	}
}

func TestTLSModeChanges(t *testing.T) {
	const off, preparing, optional, required = 0, 1, 2, 3
	s := prepared(t)
	s.must(enableFor("n1"))
	for _, step := range []struct {
		from, to metapb.TLSMode
		want     error
	}{
		{preparing, required, block.ErrPrecondition},
		{preparing, off, block.ErrPrecondition},
		{preparing, optional, nil},
		{optional, preparing, block.ErrPrecondition},
		{optional, required, nil},
		{optional, required, nil},
		{preparing, optional, block.ErrUnavailable}, // a late command must not weaken the cluster
		{required, optional, nil},
	} {
		set := &metapb.SecurityCommand_SetTLS{From: s.View().TLSSettings(), To: s.View().TLSSettings()}
		set.From.Mode, set.To.Mode = step.from, step.to
		if r := s.apply(secure(&metapb.SecurityCommand{Kind: &metapb.SecurityCommand_Set{Set: set}})); !errors.Is(r.Err, step.want) {
			t.Fatalf("%v: %v", step, r.Err)
		}
	}
}

func TestEventsCarryTheActor(t *testing.T) {
	s, recorded, encrypted := prepared(t, "v"), remove("v1"), create("v2", "w", 1<<30)
	recorded.Actor, encrypted.GetCreateVolume().Policy.Encrypted = "admin:a", true
	for _, c := range []*metapb.Command{recorded, encrypted, enableFor("n1")} {
		c.Level = 9
		if e := s.must(c).Events[0]; e.Actor != c.Actor {
			t.Errorf("%v emitted %v", c, e)
		}
	}
	s.refuses(secure(&metapb.SecurityCommand{}), ErrNewer)
}

func TestSecurityAtItsLimits(t *testing.T) {
	t.Parallel()
	var nodes []string
	for i := range maxServerCredentials {
		nodes = append(nodes, fmt.Sprintf("%0*d", maxNodeName, i))
	}
	full, longest := firstSecurity(metapb.TLSMode_TLS_REQUIRED, nodes...), "node:"+strings.Repeat("n", 320)
	for n := len(nodes) + 1; n <= maxCredentials; n++ {
		full.Credentials = append(full.Credentials, keyOf(longest, n))
	}
	full.Credentials[maxCredentials-1].Kubernetes = true
	for n := range maxJoinTokens {
		full.Tokens = append(full.Tokens, addToken(n).GetSecurity().GetAddToken())
	}
	for range maxRevoked {
		full.Revoked = append(full.Revoked, identity(longest))
	}
	s := bootstrapped(t, full)
	rotation := rotateTo(2, s.View().serverCredentials())
	for _, c := range []*metapb.Command{rotation, enableFor(nodes[:1024]...)} {
		if size := proto.Size(c) + 3*maxCertificate; size > 1<<20 {
			t.Errorf("a command has %d bytes", size)
		}
	}
	s.State = throughSnapshot(t, s.State)
	s.refuses(addToken(-1), block.ErrTooLarge)
	s.must(rotation)
	s.refuses(revokeIdentity("admin:a", false), block.ErrTooLarge)
	s.refuses(putKey("server:new", -1), block.ErrTooLarge)
	if s.must(putKey("admin:a", -1)); s.View().Credential(numbered(maxCredentials)) != nil {
		t.Error("the idle Kubernetes client did not make room")
	}
	s.refuses(putKey("admin:b", -2), block.ErrTooLarge)
}

func TestSecurityInvariantsNoticeDamage(t *testing.T) {
	s := prepared(t)
	s.must(enableFor("n1"))
	for name, damage := range map[string]func(*metapb.Security){
		"no trust":                func(s *metapb.Security) { s.Trust = nil },
		"half a rotation":         func(s *metapb.Security) { s.Trust.PreviousCa = numbered(2) },
		"a node without a key":    func(s *metapb.Security) { s.Credentials = nil },
		"a node's key expires":    func(s *metapb.Security) { s.Credentials[0].ExpiresAt = 1 },
		"a key without an owner":  func(s *metapb.Security) { s.Credentials[0].Identity = nil },
		"a key with two owners":   func(s *metapb.Security) { s.Credentials = append(s.Credentials, keyOf("admin:a", 1)) },
		"a server with two keys":  func(s *metapb.Security) { s.Credentials = append(s.Credentials, keyOf("server:n1", 2)) },
		"a server without the CA": func(s *metapb.Security) { s.Credentials[0].SealedCaKey = nil },
	} {
		v := *s.View()
		v.security = proto.CloneOf(v.security)
		if damage(v.security); Check(&v) == nil || checkTransition(s.View(), &v) == nil {
			t.Errorf("%s went unnoticed", name)
		}
	}
}

// No command, however malformed, may panic or break an invariant of a cluster with TLS.
func FuzzSecurityCommand(f *testing.F) {
	first := firstSecurity(metapb.TLSMode_TLS_REQUIRED, "n1")
	for _, c := range []*metapb.Command{putKey("server:n1", 2), addToken(1), revokeIdentity("node:a", false), rotateTo(2, first.Credentials)} {
		seed, _ := proto.Marshal(c.GetSecurity())
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		if c := new(metapb.SecurityCommand); proto.Unmarshal(data, c) == nil {
			s := bootstrapped(t, first)
			s.must(registerNode("n1"))
			s.must(putKey("node:a", 3))
			s.apply(secure(c))
		}
	})
}
