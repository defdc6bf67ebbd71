package cluster_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

func TestChecksumCases(t *testing.T) {
	t.Parallel()
	r := &racks{Cluster: rig.Start(t, rig.Spec{Flags: []string{"--fault-injection"}})}
	r.settled(t)
	// The first step requires that nothing was reported before.
	inOrder(t, []step{
		{"killing all servers is no corruption", r.killedAreNotCorrupt},
		{"data that became a hole", r.dataBecomesHole},
		{"head.sum of an only replica is deleted", r.checksumsDeleted},
		{"checksums are switched on", r.checksumsSwitchedOn},
		{"a scrub outlives its primary", r.scrubResumes},
	})
}

func (r *racks) killedAreNotCorrupt(t *testing.T) {
	random, n1 := seeded(t), r.Servers[0]
	var loads []*load
	for _, replicas := range []string{"1", "3"} {
		name := "killed" + replicas
		loads = append(loads, newLoad(t, name, volume(t, n1, name, "24MiB", "--replicas", replicas, "--rack", n1.Rack), false))
	}
	for round := range scaled(2, 100) {
		var stops []func()
		for _, l := range loads {
			stops = append(stops, l.runUntilKilled(t, n1, random))
		}
		for _, s := range r.Servers {
			testkit.Check(t, s.Signal(os.Kill))
		}
		for _, stop := range stops {
			stop()
		}
		for _, s := range r.Servers {
			s.Kill()
		}
		for _, s := range r.Servers {
			testkit.Check(t, s.Launch())
		}
		for _, s := range r.Servers {
			testkit.Check(t, s.WaitReady(t.Context()))
		}
		r.settled(t)
		for _, l := range loads {
			l.settle(t, n1, round)
			if n := scrubVolume(t, n1, l.name); n > 0 {
				t.Errorf("round %d: a scrub of %s repaired %d blocks", round, l.name, n)
			}
		}
		r.noCorruptionReported(t)
	}
}

// runUntilKilled returns once the load is under way. The result waits for its connection to break.
func (l *load) runUntilKilled(t *testing.T, s *cluster.Server, random *rand.Rand) (wait func()) {
	conn, own, done := connect(t, s, l.uris), rand.New(rand.NewPCG(random.Uint64(), 1)), make(chan struct{})
	for range 50 {
		testkit.Check(t, l.batch(conn, own))
	}
	go func() {
		defer close(done)
		l.run(conn, own)
	}()
	return func() { <-done }
}

// A sparse copy skips what block status reports as a hole, without reading it.
func (r *racks) dataBecomesHole(t *testing.T) {
	testkit.Need(t, "nbdcopy")
	n1 := r.Servers[0]
	for _, replicas := range []string{"3", "1"} {
		v := r.specimen(t, n1, "hole"+replicas, 4*mib, "--replicas", replicas)
		f, err := os.OpenFile(v.file(t, n1, "head.img"), os.O_WRONLY, 0)
		testkit.Check(t, err)
		testkit.Check(t, errors.Join(punch(f, mib, 2*mib), f.Close()))
		path := filepath.Join(t.TempDir(), "copy")
		out, err := exec.CommandContext(t.Context(), "nbdcopy", v.uris.TCP, path).CombinedOutput()
		if replicas == "1" {
			if err == nil || !strings.Contains(string(out), "Input/output error") {
				t.Errorf("copying lost data: %v, want an I/O error: %s", err, out)
			}
			cli(t, n1, "detach", v.name)
			cli(t, n1, "volume", "delete", v.name)
			continue
		}
		got, readErr := os.ReadFile(path)
		if off := firstDifference(got, v.model); err != nil || off >= 0 {
			t.Errorf("the copy is wrong at %d: %v: %s", off, errors.Join(err, readErr), out)
		}
	}
}

func (r *racks) checksumsDeleted(t *testing.T) {
	n1 := r.Servers[0]
	v := r.specimen(t, n1, "only", 8*mib, "--replicas", "1")
	testkit.Check(t, n1.Stop())
	testkit.Check(t, os.Remove(v.file(t, n1, "head.sum")))
	ready(t, n1)
	r.settled(t)
	v.verify(t, n1)
	scrubVolume(t, n1, v.name)
	v.corrupt(t, n1, mib)
	v.verifyAllBut(t, n1, mib)
	cli(t, n1, "detach", v.name)
	cli(t, n1, "volume", "delete", v.name)
}

func (r *racks) checksumsSwitchedOn(t *testing.T) {
	n1 := r.Servers[0]
	v := r.specimen(t, n1, "unchecked", 8*mib, "--checksums", "false")
	for _, s := range r.Servers {
		if paths := v.files(s, "head.sum"); len(paths) > 0 {
			t.Errorf("a volume without checksums has %s", paths)
		}
	}
	l := startSectorLoad(t, seeded(t), []*specimen{v})
	cli(t, n1, "volume", "set", v.name, "--checksums", "true")
	v.await(t, n1, "all data has checksums", func(state *metapb.GetVolumeResponse) bool {
		l.progress(t, 20)
		return state.GetChecksums() && state.GetVolume().GetIntegrity().GetComplete()
	})
	l.stop(t)
	primary, _ := v.primary(t)
	for off := 0; off < len(v.model); off += mib {
		v.corrupt(t, primary, int64(off))
	}
	v.verify(t, primary)
	scrubVolume(t, n1, v.name)
	v.verifyImages(t, r.Servers...)
}

// No client is connected, so the cluster itself has to find a new primary.
func (r *racks) scrubResumes(t *testing.T) {
	const size = 32 * mib
	n1, n2, n3 := r.Servers[0], r.Servers[1], r.Servers[2]
	v := r.specimen(t, n1, "resumed", size)
	v.corrupt(t, n3, size-checksumBlock)
	arm(t, n1, fmt.Sprintf(`{"point":"disk.read","match":%q,"delay":"300ms"}`, v.uris.VolumeID()))
	cli(t, n2, "volume", "scrub", v.name, "--no-wait")
	before := v.await(t, n2, "the scrub reports progress", func(state *metapb.GetVolumeResponse) bool {
		return state.GetVolume().GetIntegrity().GetRunning().GetOffset() > 0
	}).GetVolume().GetIntegrity().GetRunning()
	n1.Kill()
	last := v.await(t, n2, "the scrub ends", func(state *metapb.GetVolumeResponse) bool {
		return state.GetVolume().GetIntegrity().GetLast() != nil
	}).GetVolume().GetIntegrity().GetLast()
	if last.GetId() != before.GetId() || last.GetChecked() != size || !last.GetPartial() {
		t.Errorf("the scrub {%v} ended as {%v}, want a partial one that checked each byte once", before, last)
	}
	v.verifyImages(t, n2, n3)
}

// Scheduled scrubs find damage in data that no client reads. The disk with the damage is drained.
func TestScheduledScrub(t *testing.T) {
	t.Parallel()
	r := &racks{Cluster: rig.Start(t, rig.Spec{
		Disks: rig.XFS(rig.SmallestXFS), // for snapshots
		Flags: []string{"--scrub-interval", "2s", "--corruption-limit", "1"},
	})}
	n1, n2 := r.Servers[0], r.Servers[1]
	v := r.specimen(t, n1, "v", 4*mib)
	cli(t, n1, "snapshot", "create", "v", "s")
	uris, err := n1.Attach(t.Context(), "s")
	testkit.Check(t, err)
	both := []*specimen{v, {&racks{r.Cluster, uris}, "s", slices.Clone(v.model)}}
	conn := connect(t, n1, v.uris)
	copy(v.model[2*mib:], page('n')) // so that only the snapshot has the old block
	testkit.Check(t, errors.Join(conn.write(2*mib, page('n')), conn.flush(), conn.disconnect()))
	for _, one := range both {
		one.verify(t, n1)
		cli(t, n1, "detach", one.name)
	}
	for _, one := range both {
		testkit.Eventually(t, time.Minute, one.name+" is complete on n2", func() bool {
			return len(one.files(n2, "head.idx")) == 1 && one.wrongOn(t, n2) < 0
		})
	}
	v.corrupt(t, n2, mib)
	both[1].corruptSaved(t, n2, 2*mib)
	disk := v.disk(t, n2)
	for _, one := range both {
		testkit.Eventually(t, time.Minute, one.name+" is repaired", func() bool { return one.wrongOn(t, n2) < 0 })
	}
	awaitEvent(t, n1, "DiskCorrupting", disk)
	awaitStatus(t, n1, "no other disk can take its data")

	n4 := r.Add(t)
	awaitEvent(t, n1, "DiskDrained", disk)
	for _, one := range both {
		one.await(t, n1, "the disk is empty", func(state *metapb.GetVolumeResponse) bool { return !isInSyncOn(state, n2.Node) })
		one.verifyImages(t, n1, r.Servers[2], n4)
	}
}

// A write nearby, with checksums on or off, and a kill must not hide rot in an only replica.
func TestSnapshotsKeepTheirChecksums(t *testing.T) {
	t.Parallel()
	const rotten = 2 * checksumBlock
	r := &racks{Cluster: rig.Start(t, rig.Spec{})}
	r.settled(t)
	n1 := r.Servers[0]
	var sources, snapshots []*specimen
	for _, checksums := range []string{"true", "false"} {
		v := r.specimen(t, n1, "source-"+checksums, 2*mib, "--replicas", "1")
		name := "snapshot-" + checksums
		cli(t, n1, "snapshot", "create", v.name, name)
		cli(t, n1, "volume", "set", v.name, "--checksums", checksums)
		v.corrupt(t, n1, rotten)
		conn := connect(t, n1, v.uris)
		testkit.Check(t, errors.Join(conn.write(0, page('n')), conn.flush()))
		sources, snapshots = append(sources, v), append(snapshots, &specimen{r, name, slices.Clone(v.model)})
		copy(v.model, page('n'))
	}
	n1.Kill()
	ready(t, n1)
	for _, s := range snapshots {
		s.racks = &racks{r.Cluster, testkit.Must(n1.Attach(t.Context(), s.name))}
		s.verifyAllBut(t, n1, rotten)
		s.scrubFinds(t, n1, rotten)
	}
	for _, v := range sources {
		cli(t, n1, "volume", "set", v.name, "--checksums", "true")
		v.scrubFinds(t, n1, rotten)
		v.verifyAllBut(t, n1, rotten)
	}
}
