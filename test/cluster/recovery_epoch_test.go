package cluster_test

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	nbdclient "github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/replica/link"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// epochStory is a cluster of three servers with one volume, which is recovered several times.
type epochStory struct {
	*racks
	n1, n2, n3 *cluster.Server
	backup     string // taken before the volume's last write
	content    []byte // of the volume's first block
}

func newEpochStory(t *testing.T, spec rig.Spec) *epochStory {
	r := startWithVolume(t, "16MiB", spec)
	e := &epochStory{racks: r, n1: r.Servers[0], n2: r.Servers[1], n3: r.Servers[2], backup: filepath.Join(t.TempDir(), "metadata")}
	e.write(t, 1)
	return e
}

func (e *epochStory) openVolume(ctx context.Context, at *cluster.Server, u cluster.URIs) (*nbdclient.Client, error) {
	target := nbdclient.Target{Network: "tcp", Address: portAddress(at, at.Ports.NBD), Export: u.Export(), TLS: dialAs(at)}
	return nbdclient.Dial(ctx, target, nbdclient.Config{})
}

func (e *epochStory) write(t *testing.T, b byte) {
	t.Helper()
	c, err := e.openVolume(t.Context(), e.n1, e.uris)
	testkit.Check(t, err)
	defer c.Abort()
	e.content = bytes.Repeat([]byte{b}, 4096)
	testkit.Check(t, c.WriteDurable(e.content, 0))
}

// servedAgain checks that the volume opens with its last write, and only for a new attachment.
func (e *epochStory) servedAgain(t *testing.T) {
	t.Helper()
	old := e.uris
	var err error
	defer func() {
		if err != nil {
			t.Log(err)
			t.Log(cli(t, e.n1, "recovery", "status"))
		}
	}()
	testkit.Eventually(t, 2*time.Minute, "the volume can be attached", func() bool {
		e.uris, err = e.n1.Attach(t.Context(), "v")
		return err == nil
	})
	for _, s := range e.Servers { // the primary and the relays
		c, err := e.openVolume(t.Context(), s, e.uris)
		testkit.Check(t, err)
		got := make([]byte, len(e.content))
		_, err = c.ReadAt(got, 0)
		if c.Abort(); err != nil || !bytes.Equal(got, e.content) {
			t.Fatalf("through %s the volume starts with %d (%v), want %d", s.Node, got[0], err, e.content[0])
		}
		if c, err = e.openVolume(t.Context(), s, old); err == nil {
			c.Abort()
			t.Errorf("%s accepts an attachment token of the previous epoch", s.Node)
		}
	}
}

// saveMetadata runs `gabion metadata backup`, and reports whether a leader confirmed the state.
func saveMetadata(t *testing.T, s *cluster.Server, file string) (confirmed bool) {
	t.Helper()
	var saved struct{ Confirmed bool }
	testkit.Check(t, json.Unmarshal([]byte(cli(t, s, "metadata", "backup", file, "-o", "json")), &saved))
	if info, err := os.Stat(file); err != nil || info.Mode().Perm() != 0o600 {
		t.Fatalf("the backup is missing or open to other users: %v", err)
	}
	return saved.Confirmed
}

func diskIdentity(t *testing.T, s *cluster.Server) image.Identity {
	t.Helper()
	id, err := image.Probe(vfs.OS{}, s.Disks[0])
	testkit.Check(t, err)
	return id
}

// recoveryRefused returns what a recovery prints that must fail.
func recoveryRefused(t *testing.T, s *cluster.Server, flags ...string) string {
	t.Helper()
	return cliRefuses(t, s, 1, append([]string{"metadata", "recover", "--data", dataDirOf(s)}, flags...)...)
}

// exitsSuperseded waits until a server of an old epoch has exited with the remedy.
func exitsSuperseded(t *testing.T, s *cluster.Server) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	if code, err := s.Wait(ctx); err != nil || code != 1 {
		t.Fatalf("%s ended with %d (%v), want 1", s.Node, code, err)
	}
	mentions(t, s.Log(), "the cluster was recovered", "move raft/ out of its --data")
	mentions(t, refused(t, s), "records that the cluster was recovered")
}

func moveRaftAway(t *testing.T, s *cluster.Server) {
	t.Helper()
	testkit.Check(t, os.Rename(filepath.Join(dataDirOf(s), "raft"), filepath.Join(dataDirOf(s), "raft."+block.NewUUID().String())))
}

func TestEpochsWithoutTLS(t *testing.T) {
	t.Parallel() // it mostly waits for timeouts
	e := newEpochStory(t, rig.Spec{})
	e.AwaitVoters(t)
	inOrder(t, []step{
		{"guards", e.guards},
		{"a survivor without a quorum can be backed up", e.backUpSurvivor},
		{"old voters return", e.oldVotersReturn},
		{"ports refuse the old epoch", e.portsRefuseOldEpoch},
		{"a second recovery from an old backup", e.recoverFromOldBackup},
	})
}

func (e *epochStory) guards(t *testing.T) {
	testkit.Eventually(t, time.Minute, "a leader confirms a follower's backup", func() bool { return saveMetadata(t, e.follower(t), e.backup) })
	e.write(t, 2)
	mentions(t, recoveryRefused(t, e.n1, "--yes", "n1"), "another server", "stop it")
	spare := layout(t, cluster.Options{Ports: &e.n1.Ports}) // only an empty data directory
	mentions(t, recoveryRefused(t, spare, "--yes", "n1"), "holds no metadata")
	mentions(t, recoveryRefused(t, spare, "--yes", "n1", "--node", "n1", "--from", e.backup), "quorum", "nothing was changed")
	mentions(t, recoveryRefused(t, spare, "--yes", "n1", "--node", "n1", "--from", e.n1.LogPath()), "not a file of `gabion metadata backup`")

	e.n3.Kill()
	e.n1.Kill()
	mentions(t, recoveryRefused(t, e.n1, "--yes", "n1"), "quorum", "nothing was changed") // with n2
	e.n2.Kill()
	mentions(t, recoveryRefused(t, e.n1, "--yes", "n1", "--node", "n1", "--from", e.backup), "already holds metadata")
	mentions(t, recoveryRefused(t, e.n1), "only voter", "volumes: 1", "no confirmation")
	mentions(t, recoveryRefused(t, e.n1, "--yes", "n2"), "nothing was changed")
}

// A restarted server applies its log only under a leader, so the backup has to replay it.
func (e *epochStory) backUpSurvivor(t *testing.T) {
	testkit.Check(t, e.n1.Launch())
	file := filepath.Join(t.TempDir(), "metadata")
	testkit.Eventually(t, time.Minute, "the survivor answers", func() bool {
		out, err := e.n1.CLI(t.Context(), "metadata", "backup", file, "-o", "json")
		if err == nil {
			mentions(t, out, `"confirmed": false`)
		}
		return err == nil
	})
	mentions(t, e.n1.Log(), "recorded a call", "ExportMetadata")
	e.n1.Kill()
	spare := layout(t, cluster.Options{Ports: &e.n1.Ports})
	mentions(t, recoveryRefused(t, spare, "--node", "n1", "--from", file), "volumes: 1", "no confirmation")
}

// The two old voters are a quorum of the old epoch.
func (e *epochStory) oldVotersReturn(t *testing.T) {
	recoverMetadata(t, e.n1)
	testkit.Check(t, e.n2.Launch())
	testkit.Check(t, e.n3.Launch())
	exitsSuperseded(t, e.n2)
	exitsSuperseded(t, e.n3)
	for _, s := range []*cluster.Server{e.n2, e.n3} {
		moveRaftAway(t, s)
		rejoinEpoch(t, s, e.n1)
	}
	e.servedAgain(t)
	e.write(t, 3)
	e.AwaitVoters(t)
	testkit.Check(t, e.n1.Stop())
	ready(t, e.n1) // the new leader must have its real address
}

func (e *epochStory) portsRefuseOldEpoch(t *testing.T) {
	disk := diskIdentity(t, e.n2)
	if disk.Epoch.Number != 1 {
		t.Fatalf("the disk of a server that has joined is in epoch %v", disk.Epoch)
	}
	_, err := metadataClient(t, e.n2, nil).Grant(t.Context(), &metapb.GrantRequest{})
	mentions(t, fmt.Sprint(err), "a server of epoch 0 must join again")
	sibling, err := client.Dial([]string{e.n2.MetadataAddress()}, client.InEpoch(block.MetadataEpoch{Number: 1, ID: block.NewUUID()}))
	testkit.Check(t, err)
	defer sibling.Close()
	events, err := sibling.Watch(t.Context(), &metapb.WatchRequest{History: true})
	if err == nil {
		_, err = events.Recv()
	}
	mentions(t, fmt.Sprint(err), "is in metadata epoch "+disk.Epoch.String())

	volume, err := block.ParseUUID(e.uris.VolumeID())
	testkit.Check(t, err)
	hello := link.Hello{Cluster: disk.Cluster, Disk: disk.Disk, Volume: block.VolumeID{UUID: volume}, Size: 16 * mib}
	_, err = new(link.Dialer).DialWithin(t.Context(), portAddress(e.n2, e.n2.Ports.Replica), hello, time.Minute)
	mentions(t, fmt.Sprint(err), "this server belongs to cluster")
}

// The backup is of epoch 0. A recovery that cannot see a disk of epoch 1 chooses that number again.
func (e *epochStory) recoverFromOldBackup(t *testing.T) {
	for _, s := range e.Servers {
		wipeData(t, s)
	}
	first := diskIdentity(t, e.n1).Epoch
	testkit.Check(t, os.Rename(e.n1.Disks[0], e.n1.Disks[0]+".unmounted"))
	_, err := tryRecover(t, e.n1, "--yes", "n1", "--node", "n1", "--from", e.backup)
	testkit.Check(t, err)
	testkit.Check(t, os.Rename(e.n1.Disks[0]+".unmounted", e.n1.Disks[0]))
	refusal := refused(t, e.n1)
	mentions(t, refusal, "it was used in metadata epoch "+first.String(), "--after-epoch 1")
	asAdvised(t, e.n1, refusal, "metadata recover", "DIR="+dataDirOf(e.n1), "--yes", "n1")
	ready(t, e.n1)

	recoverMetadata(t, e.n1, "--after-epoch", "4")
	if got := diskIdentity(t, e.n1).Epoch.Number; got != 5 {
		t.Errorf("the disk is in epoch %d, want 5", got)
	}
	rejoinEpoch(t, e.n2, e.n1)
	rejoinEpoch(t, e.n3, e.n1)
	e.servedAgain(t)
}

func TestEpochsWithTLS(t *testing.T) {
	t.Parallel() // it mostly waits for timeouts
	e := newEpochStory(t, rig.Spec{TLS: true})
	token, admin := joinToken(t, e.n1), newCredentials(t, e.n1, "admin:gone")
	saveMetadata(t, e.n1, e.backup)
	cli(t, e.n1, "token", "revoke")
	cli(t, e.n1, "credentials", "revoke", "admin:gone")
	e.write(t, 2)
	spare := layout(t, cluster.Options{Ports: &e.n1.Ports})
	mentions(t, recoveryRefused(t, spare, "--yes", "n1", "--node", "n1", "--from", e.backup), "quorum", "nothing was changed")

	inOrder(t, []step{
		{"from a backup", func(t *testing.T) {
			e.n3.Kill()
			wipeData(t, e.n1)
			wipeData(t, e.n2)
			next := recoverMetadata(t, e.n2, "--node", "n2", "--from", e.backup)
			cliRefuses(t, e.n2, 1, "status", "--credentials", string(admin))
			cli(t, e.n2, "status", "--credentials", string(newCredentials(t, e.n2, "admin:new")))
			e.n1.Join, e.n1.Token = e.n2.MetadataAddress(), token
			mentions(t, refused(t, e.n1), "token")
			e.n1.Token = strings.TrimSpace(asAdvised(t, e.n2, next, "token create"))
			ready(t, e.n1)
		}},
		{"an old voter reports a server that it cannot authenticate", func(t *testing.T) {
			testkit.Check(t, e.n3.Launch())
			testkit.Eventually(t, 2*time.Minute, "n3 logs the newer epoch", func() bool {
				return strings.Contains(e.n3.Log(), "an unauthenticated server reports a newer metadata epoch")
			})
			e.n3.Kill()
			moveRaftAway(t, e.n3)
			rejoinEpoch(t, e.n3, e.n2)
			e.servedAgain(t)
			e.write(t, 3)
		}},
		{"from a survivor, whose key the old voters know", func(t *testing.T) {
			wipeData(t, e.n2)
			e.n3.Kill()
			recoverMetadata(t, e.n1)
			e.n3.Join = e.n1.MetadataAddress()
			testkit.Check(t, e.n3.Launch())
			exitsSuperseded(t, e.n3)
			moveRaftAway(t, e.n3)
			rejoinEpoch(t, e.n2, e.n1)
			rejoinEpoch(t, e.n3, e.n1)
			e.servedAgain(t)
		}},
	})
}
