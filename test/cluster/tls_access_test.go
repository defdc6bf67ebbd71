package cluster_test

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/testkit"
	nbdclient "github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/replica/link"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// visitor is a client of every port and RPC.
type visitor struct {
	name   string
	policy socket.DialPolicy
	reason string // in every refusal
	may    string // the ports and RPCs that admit it
}

// These lists repeat the service's table on purpose: granting a right takes two changes.
const (
	readerRights = "GetVolume ListVolumes GetStatus GetCapacity GetConsumer Watch ListNodes ListDisks GetRebalance ListEvents GetTraffic ReadMap LookupVolume " +
		"ListBackupPolicies CheckStop GetTLS GetRecovery GetEpoch DiffSnapshots RunBackupJob RenewCredential "
	controllerRights = "GetVolume ListVolumes GetStatus GetCapacity GetConsumer CreateVolume CutVolume ResizeVolume DeleteVolume Attach " +
		"RebindVolume RecordClaim ListNodes CheckStop SetDeparture PermitStop CutGroup ShareVolume Detach SetVolumePolicy DiffSnapshots RunBackupJob RenewCredential ReleaseSnapshot "
	nodeRights  = "nbd GetVolume Watch ListEvents RegisterConsumer GetAttachment SetFormat ReportFlush ReportShares RecordOwners RenewCredential "
	adminRights = readerRights + controllerRights + nodeRights + "ScrubVolume MoveVolume DeclareLost RemoveNode Cordon Drain AddDisk " +
		"RemoveDisk SwapDisk SetDisk ConfigureRebalance ConfigureTLS RotateCA CreateJoinToken RevokeJoinTokens IssueCredential RevokeCredential " +
		"RevertVolume UpdateLoad ExportMetadata AcceptLoss ReadmitNode SetMaintenance SetBackupPolicy DeleteBackupPolicy " +
		"UndeleteVolume AssignVolume PurgeVolume OverwriteVolume ReserveSpace RecordRepository"
	serverRights = readerRights + "nbd relay raft replica ConfigureTLS Enroll RegisterNode ReportCutPaths ReportDisks ReportEvent ReportFull ReportRestore ReportScrub GetPrimary " +
		"Grant Resign PlaceRuns ReplaceDisk ReserveCopy Propose HandOver ChangeDisk GetProgress Locate GetServerTLS " +
		"DiffImages ListImages ReportStamps MeetGroup"
)

// B165: every port and RPC refuses every client without the right to it, and says why.
func TestB165EveryPortAndRPC(t *testing.T) {
	t.Parallel() // it mostly waits for a certificate to expire
	r := startWithVolume(t, "16MiB", rig.Spec{TLS: true})
	visitors := r.visitors(t)
	for _, s := range r.Servers { // the leader and its followers
		for _, v := range visitors {
			t.Run(s.Node+"/"+v.name, func(t *testing.T) {
				v.callEveryRPC(t, s)
				v.visitEveryPort(t, s, r.uris)
			})
		}
	}
	inOrder(t, []step{
		{"a token is useless to another node", r.bindsTokensToNodes},
		{"a refused client gets credentials as advised", r.advisesCredentials},
		{"followers keep the caller", r.keepsTheCaller},
		{"the leader overrules a stale follower", r.overrulesStaleFollower},
		{"plain callers manage no security", r.limitsPlainCallers},
	})
}

// newCredentials creates a credentials file; flags are added to the command.
func newCredentials(t *testing.T, s *cluster.Server, id string, flags ...string) cluster.Credentials {
	t.Helper()
	file := filepath.Join(t.TempDir(), "credentials.pem")
	cli(t, s, append([]string{"credentials", "create", id, "--file", file}, flags...)...)
	return cluster.Credentials(file)
}

func (r *racks) advisesCredentials(t *testing.T) {
	s, id := r.Servers[0], &metapb.Identity{Role: metapb.Identity_ADMIN, Name: "new"}
	config := testkit.Must(s.Credentials().ClientTLS())
	config.Certificates = nil
	anonymous := testkit.Must(client.Dial([]string{s.MetadataAddress()}, client.WithTLS(socket.Fixed(config))))
	defer anonymous.Close()
	follow := func(refusal error, reason string, choices ...string) {
		t.Helper()
		mentions(t, fmt.Sprint(refusal), reason)
		file := filepath.Join(t.TempDir(), "new.pem")
		asAdvised(t, s, fmt.Sprint(refusal), "credentials create", append(choices, "FILE="+file)...)
		cli(t, s, "volume", "list", "--credentials", file)
	}
	_, err := anonymous.ListVolumes(t.Context(), &metapb.ListVolumesRequest{})
	follow(err, "no certificate", "ROLE:NAME="+id.Text())
	_, err = anonymous.Enroll(t.Context(), &metapb.EnrollRequest{Identity: id})
	follow(err, "only with a Kubernetes token")
	_, err = anonymous.Enroll(t.Context(), &metapb.EnrollRequest{Identity: id, Proof: &metapb.EnrollRequest_KubernetesToken{KubernetesToken: "token"}})
	follow(err, "does not run in Kubernetes", "ROLE:NAME="+id.Text())
}

func (r *racks) visitors(t *testing.T) []visitor {
	s := r.Servers[0]
	configOf := func(c cluster.Credentials) *tls.Config {
		config, err := c.ClientTLS()
		testkit.Check(t, err)
		return config
	}
	expired := configOf(newCredentials(t, s, "admin:late", "--valid-for", "5s"))
	revoked := newCredentials(t, s, "admin:gone")
	cli(t, s, "credentials", "revoke", "admin:gone")
	other := layout(t, cluster.Options{TLS: true}) // its server has the same name as s
	ready(t, other)
	other.Kill()
	anonymous, foreign, old := configOf(s.Credentials()), configOf(other.Credentials()), configOf(s.Credentials())
	anonymous.Certificates, foreign.RootCAs = nil, anonymous.RootCAs
	old.MinVersion, old.MaxVersion = tls.VersionTLS12, tls.VersionTLS12
	refusesVersion(t, s, old)
	visitors := []visitor{
		{"plain", nil, "requires TLS", ""},
		{"no certificate", socket.Fixed(anonymous), "no certificate", "Enroll GetEpoch"},
		{"expired", socket.Fixed(expired), "admin:late expired at", ""},
		{"another cluster", socket.Fixed(foreign), "different clusters", ""},
		{"revoked", revoked, "admin:gone were revoked", ""},
		{"server", s.Credentials(), "the role of server:n1 may not", serverRights},
	}
	host, err := os.Hostname() // the consumer of the test's volume
	testkit.Check(t, err)
	for id, rights := range map[string]string{"admin:a": adminRights, "read-only:a": readerRights, "controller:a": controllerRights, "node:" + host: nodeRights} {
		visitors = append(visitors, visitor{id, newCredentials(t, s, id), "the role of " + id + " may not", rights})
	}
	testkit.Eventually(t, time.Minute, "the certificate expires", func() bool { return time.Now().After(expired.Certificates[0].Leaf.NotAfter) })
	return visitors
}

// refusesVersion uses crypto/tls directly, because Gabion's clients offer only TLS 1.3.
func refusesVersion(t *testing.T, s *cluster.Server, config *tls.Config) {
	for name, port := range guardedPorts(s) {
		mentions(t, fmt.Sprint(name, ": ", tls.Client(beforeHandshake(t, s, port), config).Handshake()), "remote error", "protocol version")
	}
}

func guardedPorts(s *cluster.Server) map[string]int {
	return map[string]int{"metadata": s.Ports.Metadata, "raft": s.Ports.Raft, "replica": s.Ports.Replica, "nbd": s.Ports.NBD}
}

func portAddress(s *cluster.Server, port int) string { return fmt.Sprint(s.Host(), ":", port) }

func dialPort(t *testing.T, s *cluster.Server, port int) net.Conn {
	t.Helper()
	conn, err := net.Dial("tcp", portAddress(s, port))
	testkit.Check(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	testkit.Check(t, conn.SetDeadline(time.Now().Add(time.Minute)))
	return conn
}

// beforeHandshake returns a connection on which the server accepts a TLS handshake next.
func beforeHandshake(t *testing.T, s *cluster.Server, port int) net.Conn {
	t.Helper()
	conn := dialPort(t, s, port)
	if port == s.Ports.NBD {
		const flags, startTLS, greetingAndReply = "\x00\x00\x00\x03", "IHAVEOPT\x00\x00\x00\x05\x00\x00\x00\x00", 18 + 20
		_, err := io.WriteString(conn, flags+startTLS)
		testkit.Check(t, err)
		_, err = io.CopyN(io.Discard, conn, greetingAndReply)
		testkit.Check(t, err)
	}
	return conn
}

// expect checks an outcome and reports whether the visitor has the right. If so, its empty request
// may fail for another reason.
func (v visitor) expect(t *testing.T, what string, err error) (allowed bool) {
	t.Helper()
	allowed = slices.Contains(strings.Fields(v.may), what)
	if refused := strings.Contains(fmt.Sprint(err), v.reason); refused == allowed {
		t.Errorf("%s: allowed is %v, and a refusal says %q, but the outcome is: %v", what, allowed, v.reason, err)
	}
	return allowed
}

func (v visitor) callEveryRPC(t *testing.T, s *cluster.Server) {
	conn, err := grpc.NewClient(s.MetadataAddress(), append(client.DialOptions(), client.WithTLS(v.policy))...)
	testkit.Check(t, err)
	defer conn.Close()
	service := metapb.File_metadata_proto.Services().Get(0)
	for i := range service.Methods().Len() {
		rpc := string(service.Methods().Get(i).Name())
		err := metapb.FromStatus(firstReply(t.Context(), conn, fmt.Sprintf("/%s/%s", service.FullName(), rpc)))
		if !v.expect(t, rpc, err) && !errors.Is(err, block.ErrPermission) {
			t.Errorf("%s: not ErrPermission: %v", rpc, err)
		}
	}
}

// firstReply sends an empty request to a unary or streaming RPC, and waits for its first reply.
func firstReply(ctx context.Context, conn *grpc.ClientConn, method string) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, method)
	if err != nil {
		return err
	}
	if err := stream.SendMsg(new(emptypb.Empty)); err != nil {
		return err
	}
	return stream.RecvMsg(new(emptypb.Empty))
}

// asServer lets a client dial the ports that only servers use. A nil policy makes plain connections.
type asServer struct{ client socket.DialPolicy }

func (p asServer) ClientTLS() (*tls.Config, error) {
	if p.client == nil {
		return nil, nil
	}
	return p.client.ClientTLS()
}

func (asServer) Changed() <-chan struct{}         { return nil }
func (asServer) ServerTLS() *tls.Config           { return nil }
func (asServer) Admit(*tls.ConnectionState) error { return nil }

func (v visitor) visitEveryPort(t *testing.T, s *cluster.Server, u cluster.URIs) {
	for name, relayed := range map[string]bool{"nbd": false, "relay": true} {
		target := nbdclient.Target{Network: "tcp", Address: portAddress(s, s.Ports.NBD), Export: u.Export(), Relayed: relayed, TLS: v.policy}
		c, err := nbdclient.Dial(t.Context(), target, nbdclient.Config{})
		if err == nil {
			c.Abort()
		}
		if v.expect(t, name, err) && !relayed { // only the primary serves a relayed session
			testkit.Check(t, err)
		}
	}
	id := block.NewUUID()
	hello := link.Hello{Cluster: block.ClusterID{UUID: id}, Disk: block.DiskID{UUID: id}, Volume: block.VolumeID{UUID: id}, Size: mib}
	_, err := (&link.Dialer{TLS: asServer{v.policy}}).DialWithin(t.Context(), portAddress(s, s.Ports.Replica), hello, time.Minute)
	v.expect(t, "replica", err)

	conn, err := socket.Secure(t.Context(), dialPort(t, s, s.Ports.Raft), asServer{v.policy})
	testkit.Check(t, err)
	_, err = conn.Write(append([]byte("GABRAFT1"), make([]byte, 16)...))
	testkit.Check(t, err)
	answer, err := io.ReadAll(conn)
	v.expect(t, "raft", fmt.Errorf("%q, %v", answer, err))
}

func metadataClient(t *testing.T, s *cluster.Server, policy socket.DialPolicy) *client.Client {
	t.Helper()
	c, err := client.Dial([]string{s.MetadataAddress()}, client.WithTLS(policy))
	testkit.Check(t, err)
	t.Cleanup(func() { _ = c.Close() })
	return c
}

func (r *racks) follower(t *testing.T) *cluster.Server {
	return r.Servers[(slices.Index(r.Servers, r.leader(t))+1)%len(r.Servers)]
}

func (r *racks) bindsTokensToNodes(t *testing.T) {
	other := newCredentials(t, r.Servers[0], "node:elsewhere")
	for _, s := range r.Servers { // the primary and the servers that relay to it
		target := nbdclient.Target{Network: "tcp", Address: portAddress(s, s.Ports.NBD), Export: r.uris.Export(), TLS: other}
		c, err := nbdclient.Dial(t.Context(), target, nbdclient.Config{})
		if err == nil {
			c.Abort()
		}
		mentions(t, fmt.Sprint(err), "node:elsewhere may not use the attachment of node")
		// The UNIX socket needs no certificate, so its directory keeps other users out.
		if data, err := os.Stat(filepath.Join(s.Dir, "data")); err != nil || data.Mode().Perm() != 0o700 {
			t.Errorf("the data directory of %s is open to other users: %v", s.Node, err)
		}
	}
}

func (r *racks) keepsTheCaller(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	follower := r.follower(t)
	as := func(id string) *client.Client { return metadataClient(t, follower, newCredentials(t, follower, id)) }
	controller, own, other, ref := as("controller:csi"), as("node:own"), as("node:other"), &metapb.VolumeRef{Name: "claim"}
	testkit.Check(t, follower.CreateVolume(ctx, ref.Name, "16MiB"))
	attached, err := controller.Attach(ctx, &metapb.AttachRequest{Volume: ref, Node: "own"})
	testkit.Check(t, err)
	get := &metapb.GetAttachmentRequest{Volume: ref, Node: "own"}
	got, err := own.GetAttachment(ctx, get)
	testkit.Check(t, err)
	if len(attached.Attachment.Token) > 0 || len(got.Attachment.Token) == 0 {
		t.Error("the node must get the token, and the controller must not")
	}
	_, err = other.GetAttachment(ctx, get)
	mentions(t, fmt.Sprint(err), `node:other may not act for node "own"`)

	_, err = controller.Detach(ctx, &metapb.DetachRequest{Volume: ref})
	testkit.Check(t, err)
	_, err = controller.DeleteVolume(ctx, &metapb.DeleteVolumeRequest{Volume: ref})
	testkit.Check(t, err)
	events, err := own.Watch(ctx, &metapb.WatchRequest{History: true, Follow: true})
	var e *metapb.Event
	for err == nil && e.GetType() != "VolumeSoftDeleted" {
		e, err = events.Recv()
	}
	testkit.Check(t, err)
	mentions(t, e.Actor, "controller:csi")

	cli(t, follower, "credentials", "revoke", "node:own")
	for err == nil {
		_, err = events.Recv()
	}
	mentions(t, err.Error(), "node:own were revoked")
}

// overrulesStaleFollower forwards calls as a follower would that has missed the latest changes.
func (r *racks) overrulesStaleFollower(t *testing.T) {
	c := metadataClient(t, r.leader(t), r.follower(t).Credentials())
	for caller, reason := range map[string]string{`{"plain":true}`: "requires TLS", `{"identity":"admin:gone","fingerprint":"AAAA"}`: "revoked"} {
		_, err := c.ListNodes(metadata.AppendToOutgoingContext(t.Context(), "gabion-caller-bin", caller), &metapb.ListNodesRequest{})
		mentions(t, fmt.Sprint(err), reason)
	}
}

func (r *racks) limitsPlainCallers(t *testing.T) {
	cli(t, r.Servers[0], "tls", "allow-plain")
	optional, required := metapb.TLSMode_TLS_OPTIONAL, metapb.TLSMode_TLS_REQUIRED
	managing := []string{"ConfigureTLS", "RotateCA", "CreateJoinToken", "RevokeJoinTokens", "Enroll", "IssueCredential", "RenewCredential", "RevokeCredential"}
	rights := slices.DeleteFunc(strings.Fields(adminRights+" "+serverRights), func(rpc string) bool { return slices.Contains(managing, rpc) })
	plain := visitor{reason: "needs a TLS connection", may: strings.Join(rights, " ")}
	for _, s := range r.Servers {
		c := metadataClient(t, s, nil)
		testkit.Eventually(t, time.Minute, "a plain caller can repeat `tls enable`", func() bool {
			_, err := c.ConfigureTLS(t.Context(), &metapb.ConfigureTLSRequest{Mode: &optional})
			return err == nil
		})
		plain.callEveryRPC(t, s)
		for _, change := range []*metapb.ConfigureTLSRequest{
			{Mode: &required, Force: true}, {Mode: &optional, PlainNbd: new(true)}, {Mode: &optional, CertificateLifetime: proto.Int64(int64(time.Hour))},
		} {
			_, err := c.ConfigureTLS(t.Context(), change)
			plain.expect(t, "ConfigureTLS", err)
		}
	}
}
