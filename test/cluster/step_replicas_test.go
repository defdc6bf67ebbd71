package cluster_test

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// replicatedSteps has the fault points that TestKillAtEveryStep cannot reach on one server, each
// with an operation that does.
var replicatedSteps = map[string]func(interrupted, *testing.T, string){
	faultpoint.DiskOpen:           interrupted.addDisk,
	faultpoint.LinkRequest:        interrupted.write,
	faultpoint.PrimaryArrive:      interrupted.drain,
	faultpoint.PrimaryMoved:       interrupted.drain,
	faultpoint.PrimarySettle:      interrupted.drain,
	faultpoint.PrimaryClone:       interrupted.snapshot,
	faultpoint.PrimaryCloneTaken:  interrupted.snapshot,
	faultpoint.PrimaryFinishClone: interrupted.snapshot,
}

// interrupted is a cluster whose volume "v" has constant data below staticEnd, and a writer above.
type interrupted struct {
	*rig.Cluster
	volumeID string
}

const staticEnd = 6 * mib

// One of three servers is killed at each step of a move and of a snapshot, while a client writes.
// No request fails, the operation can be repeated, and all replicas end up with the right data.
func TestKillAtEveryReplicatedStep(t *testing.T) {
	t.Parallel()
	c := rig.Start(t, rig.Spec{
		Disks: rig.XFS(1<<30, 1<<30), Flags: []string{"--fault-injection"},
		BootstrapFlags: []string{"--extent-size", "256KiB"}, // the volume has three extent groups
	})
	u := volume(t, c.Servers[0], "v", "12MiB", "--replicas", "3")
	conn := c.Follow(t, u)
	_, err := conn.WriteAt(noise(1, 0, staticEnd), 0)
	testkit.Check(t, err)
	w := rig.StartWriter(t, conn, rig.Load{Offsets: rig.Scatter(staticEnd, 12*mib, 256), Rate: 100, ReadBack: true})
	c.AwaitVoters(t)
	var steps []step
	for _, point := range faultpoint.Server {
		if operation := replicatedSteps[point]; operation != nil {
			steps = append(steps, step{point, func(t *testing.T) {
				i := interrupted{c, u.VolumeID()}
				operation(i, t, point)
				w.Await(t, 10)
				i.verify(t, "v", conn)
			}})
		}
	}
	inOrder(t, steps)
	w.Stop(t)
}

// killDuring starts a command, kills the first server that reaches the point, restarts that server
// and repeats the command.
func (i interrupted) killDuring(t *testing.T, point string, command ...string) {
	t.Helper()
	for _, s := range i.Servers {
		arm(t, s, fmt.Sprintf(`{"point":%q,"hold":true}`, point))
	}
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	first := running(func() error {
		_, _ = i.Servers[0].CLI(ctx, command...) // the kill leaves its outcome open
		return nil
	})
	var victim int
	testkit.Eventually(t, timeout, point+" is reached", func() bool {
		victim = slices.IndexFunc(i.Servers, func(s *cluster.Server) bool { return hits(t, s) > 0 })
		return victim >= 0
	})
	i.Servers[victim].Kill()
	for n, s := range i.Servers {
		if n != victim {
			disarm(t, s)
		}
	}
	cancel()
	finish(t, "the first command", first)
	ready(t, i.Servers[victim])
	testkit.Succeeds(t, timeout, func() error {
		_, err := i.Servers[0].CLI(t.Context(), command...)
		if err != nil && strings.Contains(err.Error(), "now differs") { // the snapshot is finished, and the writer has gone on
			return nil
		}
		return err
	})
}

// write relies on the writer to reach the point.
func (i interrupted) write(t *testing.T, point string) { i.killDuring(t, point, "volume", "show", "v") }

func (i interrupted) addDisk(t *testing.T, point string) {
	path := rig.Mount(t, "xfs", 1<<30)
	i.killDuring(t, point, "disk", "add", "n2", path)
	cli(t, i.Servers[0], "disk", "drain", "n2:"+path, "--wait")
	cli(t, i.Servers[0], "disk", "remove", "n2:"+path)
}

// drain moves a replica to the other disk of its server.
func (i interrupted) drain(t *testing.T, point string) {
	s := i.Servers[2]
	holdsData := func(disk string) bool {
		image := filepath.Join(disk, "volumes", i.volumeID, "head.img")
		_, err := os.Stat(image)
		return err == nil && used(t, image) > 0
	}
	n := slices.IndexFunc(s.Disks, holdsData)
	if n < 0 {
		t.Fatalf("no disk of %s holds the replica", s.Node)
	}
	disk := s.Disks[n]
	i.killDuring(t, point, "disk", "drain", s.Node+":"+disk, "--wait")
	testkit.Eventually(t, timeout, "the old replica is deleted", func() bool { return !holdsData(disk) })
	cli(t, s, "disk", "drain", s.Node+":"+disk, "--undo")
}

func (i interrupted) snapshot(t *testing.T, point string) {
	i.killDuring(t, point, "snapshot", "create", "v", point)
	u, err := i.Servers[0].Attach(t.Context(), point)
	testkit.Check(t, err)
	i.verify(t, point, rig.Dial(t, i.Servers[0], u))
}

// verify checks a volume's constant data, and has a scrub compare all its replicas.
func (i interrupted) verify(t *testing.T, name string, device io.ReaderAt) {
	t.Helper()
	if repaired := scrubVolume(t, i.Servers[0], name); repaired > 0 {
		t.Fatalf("a scrub of %s repaired %d blocks", name, repaired)
	}
	got := make([]byte, staticEnd)
	if _, err := device.ReadAt(got, 0); err != nil || !bytes.Equal(got, noise(1, 0, staticEnd)) {
		t.Fatalf("%s has lost its data; error: %v", name, err)
	}
}
