package compat

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"strconv"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/checker"
	"github.com/gabion-storage/gabion/test/cluster"
)

const (
	blockSize  = 4096
	extentSize = 256 << 10 // the smallest, so that a small volume has several extent groups
	groupSize  = 16 * extentSize
	volumeSize = 4 * groupSize
)

// volume is an attached volume or snapshot, with the log of what it must contain.
type volume struct {
	cluster *testCluster
	name    string
	uris    cluster.URIs
	log     *checker.Log
	epoch   uint64 // the cache epoch when it was attached; an upgrade must not raise it
}

func (c *testCluster) create(t *testing.T, name string, flags ...string) *volume {
	t.Helper()
	testkit.Check(t, c.try(t, append([]string{"volume", "create", name, "--size", fmt.Sprint(volumeSize)}, flags...)...))
	return c.attachEmpty(t, name)
}

// attachEmpty attaches a volume that was never written.
func (c *testCluster) attachEmpty(t *testing.T, name string) *volume {
	t.Helper()
	v := c.attach(t, name)
	id, err := block.ParseUUID(v.uris.VolumeID())
	testkit.Check(t, err)
	v.log = checker.New(block.VolumeID{UUID: id}, blockSize, false)
	return v
}

func (c *testCluster) attach(t *testing.T, name string) *volume {
	t.Helper()
	uris, err := c.cliOf(t, c.cli).Attach(bounded(t), name)
	testkit.Check(t, err)
	v := &volume{cluster: c, name: name, uris: uris}
	v.epoch = v.state(t).GetVolume().GetCacheEpoch()
	return v
}

// snapshot and clone require that no write to v is in flight.
func (v *volume) snapshot(t *testing.T, name string) *volume {
	t.Helper()
	return v.derive(t, name, "snapshot", "create", v.name, name)
}

func (v *volume) clone(t *testing.T, name string) *volume {
	t.Helper()
	return v.derive(t, name, "volume", "create", name, "--from", v.name)
}

func (v *volume) derive(t *testing.T, name string, command ...string) *volume {
	t.Helper()
	testkit.Check(t, v.cluster.try(t, command...))
	return v.attachCopy(t, name)
}

// attachCopy attaches a volume that must have the present content of v.
func (v *volume) attachCopy(t *testing.T, name string) *volume {
	t.Helper()
	derived := v.cluster.attach(t, name)
	derived.log = v.log.Cut(false)
	return derived
}

func (v *volume) state(t *testing.T) *metapb.GetVolumeResponse {
	t.Helper()
	return v.cluster.state(t, &metapb.VolumeRef{Id: v.uris.VolumeID()})
}

func (c *testCluster) state(t *testing.T, ref *metapb.VolumeRef) (state *metapb.GetVolumeResponse) {
	t.Helper()
	testkit.Succeeds(t, timeout, func() (err error) {
		state, err = c.api.GetVolume(bounded(t), &metapb.GetVolumeRequest{Volume: ref})
		return err
	})
	return state
}

// replicas returns the servers whose replica is in the given state.
func (v *volume) replicas(t *testing.T, want metapb.Replica_State) (servers []*cluster.Server) {
	state := v.state(t)
	for _, s := range v.cluster.servers {
		for i, m := range state.GetReplicas() {
			if m.GetState() == want && state.GetPlaces()[i].GetNode() == s.Node {
				servers = append(servers, s)
			}
		}
	}
	return servers
}

// waitInSync waits until the volume has all its replicas in sync, and returns their servers.
func (v *volume) waitInSync(t *testing.T) (servers []*cluster.Server) {
	t.Helper()
	want := int(v.state(t).GetVolume().GetPolicy().GetReplicas())
	testkit.Succeeds(t, timeout, func() error {
		if servers = v.replicas(t, metapb.Replica_IN); len(servers) != want {
			return fmt.Errorf("%s has %d of %d replicas in sync", v.name, len(servers), want)
		}
		return nil
	})
	return servers
}

// move makes s the primary. It retries, because a busy machine can mark a replica out briefly.
func (v *volume) move(t *testing.T, s *cluster.Server) {
	t.Helper()
	testkit.Succeeds(t, timeout, func() error { return v.cluster.try(t, "volume", "move", v.name, "--to", s.Node) })
}

func target(s *cluster.Server, export string) client.Target {
	return client.Target{Network: "tcp", Address: net.JoinHostPort(s.Host(), strconv.Itoa(s.Ports.NBD)), Export: export}
}

// dial connects a plain client, like qemu or fio, which fails if its connection ends.
func (v *volume) dial(t *testing.T, s *cluster.Server) *client.Client {
	t.Helper()
	return open(t, target(s, v.uris.Export()))
}

func open(t *testing.T, to client.Target) *client.Client {
	t.Helper()
	conn, err := client.Dial(bounded(t), to, client.Config{Connections: 2})
	if err != nil {
		t.Fatalf("opening %v: %v", to, err)
	}
	t.Cleanup(conn.Abort)
	return conn
}

// follow connects a client with numbered sessions that reconnects, like a kernel device.
func (v *volume) follow(t *testing.T, servers ...*cluster.Server) *client.Client {
	t.Helper()
	export := fmt.Sprintf("%s/%d/%d", v.uris.Export(), v.epoch, time.Now().UnixMilli())
	var targets []client.Target
	for _, s := range servers {
		targets = append(targets, target(s, export))
	}
	conn, err := client.Follow(t.Context(), targets, client.Config{Connections: 2, RetryTimeout: timeout})
	if err != nil {
		t.Fatalf("opening %s: %v", v.name, err)
	}
	t.Cleanup(conn.Abort)
	return conn
}

// write sends random requests to the first size bytes, through s, and flushes.
func (v *volume) write(t *testing.T, s *cluster.Server, random *rand.Rand, size int64) {
	t.Helper()
	conn := v.dial(t, s)
	for range 60 {
		testkit.Check(t, v.request(conn, random, 0, size))
	}
	testkit.Check(t, errors.Join(conn.Flush(), conn.Close()))
}

// overwrite writes one range through s, and flushes.
func (v *volume) overwrite(t *testing.T, s *cluster.Server, offset, length int64) {
	t.Helper()
	conn, data, w := v.dial(t, s), make([]byte, length), v.log.Write(offset, length, false)
	w.Fill(data)
	_, err := conn.WriteAt(data, offset)
	testkit.Check(t, errors.Join(err, conn.Flush(), conn.Close()))
	w.Acked()
}

// trim trims one range through s, and flushes.
func (v *volume) trim(t *testing.T, s *cluster.Server, offset, length int64) {
	t.Helper()
	conn, w := v.dial(t, s), v.log.Zero(offset, length, false)
	testkit.Check(t, errors.Join(conn.Trim(offset, length), conn.Flush(), conn.Close()))
	w.Acked()
}

// verify checks every byte of every replica: in its image file if it has one, and over NBD with the
// replica's server as the primary, which also depends on the replica's index.
func (v *volume) verify(t *testing.T) {
	t.Helper()
	for _, s := range v.waitInSync(t) {
		if !v.state(t).GetVolume().GetSnapshot() || formOn(s, v.uris.VolumeID()) != loggedImage {
			v.verifyImage(t, s)
		}
		v.move(t, s)
		v.verifyAt(t, s)
	}
	if epoch := v.state(t).GetVolume().GetCacheEpoch(); epoch != v.epoch {
		t.Errorf("the cache epoch of %s rose from %d to %d", v.name, v.epoch, epoch)
	}
}

func (v *volume) verifyImage(t *testing.T, s *cluster.Server) {
	t.Helper()
	image, err := os.Open(v.path(s, "head.img"))
	testkit.Check(t, err)
	if err := errors.Join(v.log.Verify(image, volumeSize), image.Close()); err != nil {
		t.Fatalf("the image of %s on %s: %v", v.name, s.Node, err)
	}
}

// verifyAt checks every byte that a client of s reads.
func (v *volume) verifyAt(t *testing.T, s *cluster.Server) {
	t.Helper()
	conn := v.dial(t, s)
	if err := errors.Join(v.log.Verify(conn, volumeSize), conn.Close()); err != nil {
		t.Fatalf("reading %s at %s: %v", v.name, s.Node, err)
	}
}
