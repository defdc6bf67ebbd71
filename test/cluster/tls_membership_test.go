package cluster_test

import (
	"bytes"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/advice"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// newcomer is a cluster with TLS and n4, a server without disks that joins and leaves it.
type newcomer struct {
	securedRacks
	n1, n3, n4 *cluster.Server
}

func withNewcomer(t *testing.T) newcomer {
	r := startWithVolume(t, "24MiB", rig.Spec{TLS: true})
	n4 := layout(t, cluster.Options{Node: "n4", Rack: "r4", Disks: []string{}, Join: r.Servers[1].MetadataAddress(), TLS: true})
	return newcomer{newSecuredRacks(t, r), r.Servers[0], r.Servers[2], n4}
}

func TestServerKeys(t *testing.T) {
	t.Parallel() // it mostly waits
	c := withNewcomer(t)
	inOrder(t, []step{
		{"only a valid token admits a server", c.join},
		{"a damaged state is copied from another server", c.copyState},
		{"a server that lost its keys enrolls again", c.loseKeys},
		{"a removed server is locked out", c.remove},
	})
}

func (c newcomer) join(t *testing.T) {
	stranger := layout(t, cluster.Options{TLS: true})
	ready(t, stranger)
	revoked := joinToken(t, c.n1)
	careless := layout(t, cluster.Options{Node: "n4", Join: c.n4.Join, Flags: []string{"--join-token-file", revoked}})
	asAdvised(t, c.n1, refused(t, careless), "token revoke")
	expired := joinToken(t, c.n1, "--valid-for", "1s")
	<-time.After(time.Second)
	var fresh string
	for token, reason := range map[string]string{
		"": "needs a token", "text": "not a join token", revoked: "revoked", expired: "expired", joinToken(t, stranger): "another cluster",
	} {
		c.n4.Token = token
		refusal := refused(t, c.n4)
		mentions(t, refusal, reason)
		fresh = strings.TrimSpace(asAdvised(t, c.n1, refusal, "token create"))
	}
	testkit.Check(t, stranger.Stop())
	stranger.Join = c.n4.Join
	mentions(t, refused(t, stranger), "is another cluster")
	c.n4.Token = fresh
	namesake := layout(t, cluster.Options{Node: "n3", Join: c.n4.Join, TLS: true, Token: c.n4.Token})
	mentions(t, refused(t, namesake), "another data directory", "gabion node readmit n3")
	cli(t, c.n3, "volume", "list")
	ready(t, c.n4)
}

func tlsDirOf(s *cluster.Server) string { return filepath.Dir(string(s.Credentials())) }

func (c newcomer) copyState(t *testing.T) {
	testkit.Check(t, c.n4.Stop())
	c.n4.Token, c.n4.TLS = "", false // from here on, no flag says that the cluster has TLS
	testkit.Check(t, os.Truncate(filepath.Join(tlsDirOf(c.n4), "security.pb"), 100))
	mentions(t, refused(t, c.n4), "security.pb")
	system(t, "cp", filepath.Join(tlsDirOf(c.n1), "security.pb"), tlsDirOf(c.n4))
	ready(t, c.n4)
	cli(t, c.n4, "volume", "list")
}

func (c newcomer) loseKeys(t *testing.T) {
	testkit.Check(t, c.n4.Stop())
	lost := filepath.Join(t.TempDir(), "tls")
	testkit.Check(t, os.Rename(tlsDirOf(c.n4), lost))
	mentions(t, refused(t, c.n4), "token")
	c.n4.Token = joinToken(t, c.n1)
	ready(t, c.n4)
	cli(t, c.n4, "volume", "list")
	c.lockedOut(t, cluster.Credentials(filepath.Join(lost, "credentials.pem")), "not registered")
}

// lockedOut checks that every server refuses credentials, for metadata and for data.
func (c newcomer) lockedOut(t *testing.T, credentials cluster.Credentials, reason string) {
	t.Helper()
	for i, target := range c.Targets(c.uris.Export()) {
		mentions(t, cliRefuses(t, c.Servers[i], 1, "volume", "list", "--credentials", string(credentials)), reason)
		target.TLS = credentials
		connection, err := client.Dial(t.Context(), target, client.Config{})
		if err == nil {
			connection.Abort()
			t.Fatalf("%s served the volume", c.Servers[i].Node)
		}
		mentions(t, err.Error(), reason)
	}
}

func (c newcomer) remove(t *testing.T) {
	refusal := cliRefuses(t, c.n1, 1, "credentials", "revoke", "server:n4")
	var notice string
	c.underLoad(t, func() {
		testkit.Check(t, c.n4.Stop())
		adviceOf(t, c.n1, "NodeDown", "")
		notice = diagnostics(t, c.n1, advice.Find(refusal, "node remove n4"))
	})
	events := cli(t, c.n1, "events")
	c.lockedOut(t, c.n4.Credentials(), "was removed")
	mentions(t, refused(t, c.n4), "gabion token create") // although its token has not expired
	c.n4.Token = joinToken(t, c.n1)
	ready(t, c.n4)
	mentions(t, cli(t, c.n4, "status"), "4 of 4 up")
	for _, message := range []string{notice, events} {
		replacesCA(t, c.n1, func() { asAdvised(t, c.n1, message, "tls rotate-ca") })
	}
}

// replacesCA checks that another CA signs a server's certificate after rotate.
func replacesCA(t *testing.T, s *cluster.Server, rotate func()) {
	t.Helper()
	old := presentedBy(t, s).AuthorityKeyId
	rotate()
	testkit.Eventually(t, time.Minute, s.Node+" has a new CA", func() bool { return !bytes.Equal(presentedBy(t, s).AuthorityKeyId, old) })
}

func stopAndRemove(t *testing.T, s, at *cluster.Server) {
	t.Helper()
	testkit.Check(t, s.Stop())
	service := api(t, at)
	testkit.Eventually(t, time.Minute, s.Node+" counts as down", func() bool {
		_, err := service.RemoveNode(t.Context(), &metapb.RemoveNodeRequest{Name: s.Node})
		return err == nil
	})
}

// The server returns to a leader whose key and CA it has never seen.
func TestServerMissesAJoinAndARotation(t *testing.T) {
	t.Parallel() // it mostly waits
	c := withNewcomer(t)
	c.leader(t)
	testkit.Check(t, c.n3.Stop())
	renewed, forgotten := adminFile(t, c.n1, "renewed"), adminFile(t, c.n1, "forgotten")
	c.n4.Token = joinToken(t, c.n1)
	mentions(t, cliRefuses(t, c.n1, 1, "tls", "rotate-ca", "--force", "--timeout", "8s"), "n3")
	cli(t, c.n1, "credentials", "renew", renewed)
	mentions(t, refused(t, c.n4), "revoked")
	c.n4.Token = joinToken(t, c.n1)
	ready(t, c.n4)
	c.electNewcomer(t)
	mentions(t, cli(t, c.n1, "tls", "status"), "rotation")

	c.underLoad(t, func() {
		ready(t, c.n3)
		cli(t, c.n1, "tls", "rotate-ca", "--timeout", "2m")
	})
	cli(t, c.n3, "volume", "list", "--credentials", renewed)
	mentions(t, cliRefuses(t, c.n3, 1, "volume", "list", "--credentials", forgotten), "CA")
}

// electNewcomer makes n4 the leader: in the election, the only other voter has a shorter log.
func (c newcomer) electNewcomer(t *testing.T) {
	testkit.Eventually(t, 2*time.Minute, "n4 votes instead of n3", func() bool {
		voters := statusOf(t, c.n4).Voters
		return slices.Contains(voters, "n4") && !slices.Contains(voters, "n3")
	})
	n2 := c.Servers[1]
	n2.Kill()
	joinToken(t, c.n4) // any log entry will do
	c.n1.Kill()
	c.meetStaleServer(t)
	ready(t, n2)
	ready(t, c.n1)
	testkit.Check(t, c.n4.WaitReady(t.Context()))
	t.Logf("%s leads", statusOf(t, c.n4).Leader) // a busy machine may have held another election
}

// meetStaleServer restarts n4 while it reaches only n3, which refuses its key. It must keep waiting.
func (c newcomer) meetStaleServer(t *testing.T) {
	c.n4.Kill()
	c.n4.Join, c.n4.Token = c.n3.MetadataAddress(), ""
	testkit.Check(t, c.n3.Launch())
	testkit.Check(t, c.n4.Launch())
	testkit.Eventually(t, time.Minute, "n3 refuses n4", func() bool { return strings.Contains(c.n4.Log(), "cannot authenticate with the --join servers") })
	c.n3.Kill()
}
