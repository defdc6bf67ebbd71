package main

import (
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/bench/internal/peer"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
)

// newRunner returns a runner with tiny rounds for the first setup of the flags.
func newRunner(t *testing.T, flags ...string) *runner {
	c, err := parseFlags(append(strings.Fields("-rounds 1 -length 10ms -idle 0 -size 4194304"), flags...), io.Discard)
	testkit.Check(t, err)
	jobs, err := loadJobs(jobsDir)
	testkit.Check(t, err)
	// On a busy machine, a short round can end before its first request. So rounds count requests.
	for name, j := range jobs {
		if j.value("runtime") != "0" {
			jobs[name] = j.counting(32)
		}
	}
	s, err := openStorage(t.Context(), c, t.TempDir())
	t.Cleanup(func() {
		if err := s.close(); err != nil {
			t.Error(err)
		}
	})
	testkit.Check(t, err)
	return &runner{config: c, storage: s, jobs: jobs, result: &Result{Setup: c.setups()[0]}, save: func() error { return nil }}
}

// oneOfEachCase returns every case once, with one job and at most two volumes.
func oneOfEachCase(c config) (selected []benchCase) {
	for i, b := range cases {
		if i == 0 || b.name != cases[i-1].name {
			b.jobs, b.volumes = b.jobs[:1], min(b.volumes, 2)
			selected = append(selected, b.configured(c))
		}
	}
	return selected
}

func TestEveryCaseRuns(t *testing.T) {
	testkit.Need(t, "fio", "nbdkit")
	binary, err := cluster.Binary(t.TempDir())
	testkit.Check(t, err)
	for name, unable := range map[string][]string{"gabion": nil, "floor": {mixedCase, "tcp", "relay"}, "nbdkit": {"relay", "many-snapshot", "log-snapshot", "snapshot-start", "snapshot"}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := newRunner(t, "-binary", binary, "-copies", "2", "-peers", name)
			contenders, _ := newContenders(r.config, r.result.Setup)
			testkit.Check(t, r.run(t.Context(), oneOfEachCase(r.config), contenders, io.Discard))
			for _, row := range r.result.Rows {
				switch s := row.Peers[name]; {
				case strings.Contains(s.Skipped, "reflink") && !r.result.Setup.inMemory():
					t.Logf("%s: %s", row.Case, s.Skipped)
				case slices.Contains(unable, row.Case):
					if s.Skipped == "" {
						t.Errorf("%s: not skipped", row.Case)
					}
				case len(s.Rounds) != 1 || s.Rounds[0].Requests == 0:
					t.Errorf("%s: got %+v, want one round", row.Case, s)
				case row.Case == "fill" && s.Rounds[0].Requests != 4,
					row.Case == "idle" && (s.Rounds[0].Requests != 4 || s.Rounds[0].Hot.Requests != 4):
					t.Errorf("%s: got %+v, want one request per MiB", row.Case, s)
				case row.Case == "snapshot" && s.Rounds[0].Snapshot.Fragments == 0:
					t.Error("no fragments are counted")
				}
			}
		})
	}
}

// nullPeer discards all I/O, and counts its volumes.
type nullPeer struct {
	startErr, createErr error
	created, deleted    int
	stopped             bool
}

func (n *nullPeer) Start(context.Context, peer.Setup) (peer.Info, error) {
	return peer.Info{Replicas: 1}, n.startErr
}

func (n *nullPeer) Create(context.Context, string, int64) (peer.Volume, error) {
	n.created++
	return n, n.createErr
}

func (n *nullPeer) Stop() error                  { n.stopped = true; return nil }
func (n *nullPeer) Target() peer.Target          { return peer.Target{Options: []string{"ioengine=null"}} }
func (n *nullPeer) Delete(context.Context) error { n.deleted++; return nil }

func TestOthersContinueWhenAPeerFails(t *testing.T) {
	testkit.Need(t, "fio")
	broken := errors.New("broken")
	good, bad, absent := &nullPeer{}, &nullPeer{createErr: broken}, &nullPeer{startErr: peer.Unsupported("absent")}
	r := newRunner(t, "-dir", t.TempDir(), "-rounds", "2", "-cases", "fill")
	selected, _ := selectCases(r.config, r.result.Setup)
	contenders := []*contender{{Peer: bad, name: "bad"}, {Peer: absent, name: "absent"}, {Peer: good, name: "good"}}
	if err := r.run(t.Context(), selected, contenders, io.Discard); !errors.Is(err, broken) || errors.Is(err, errors.ErrUnsupported) {
		t.Errorf("got %v, want only the failure", err)
	}
	row := r.result.Rows[0]
	if len(row.rounds("good")) != 2 || row.Peers["bad"].Skipped != "FAILED: broken" || r.result.Peers[1].Skipped != "absent" {
		t.Errorf("got %+v and %+v of %+v", row.Peers["good"], row.Peers["bad"], r.result.Peers)
	}
	if good.created != 2 || good.deleted != 2 || !good.stopped || !bad.stopped || !absent.stopped {
		t.Errorf("want a new volume per round, and all peers stopped: %+v, %+v, %+v", good, bad, absent)
	}
}

// snapshotPeer records how many snapshots each of its volumes has.
type snapshotPeer struct {
	nullPeer
	volumes []*snapshotVolume
}

type snapshotVolume struct {
	nullPeer
	snapshots int
}

func (p *snapshotPeer) Create(context.Context, string, int64) (peer.Volume, error) {
	v := new(snapshotVolume)
	p.volumes = append(p.volumes, v)
	return v, nil
}

func (v *snapshotVolume) Snapshot(context.Context, string) error       { v.snapshots++; return nil }
func (v *snapshotVolume) DeleteSnapshot(context.Context, string) error { v.snapshots--; return nil }

func TestEveryVolumeIsSnapshottedBeforeEachRound(t *testing.T) {
	testkit.Need(t, "fio")
	r, p := newRunner(t, "-dir", t.TempDir(), "-rounds", "2", "-cases", "many-snapshot"), &snapshotPeer{}
	selected, _ := selectCases(r.config, r.result.Setup)
	testkit.Check(t, r.run(t.Context(), selected, []*contender{{Peer: p, name: "null"}}, io.Discard))
	if len(p.volumes) != 32 || slices.ContainsFunc(p.volumes, func(v *snapshotVolume) bool { return v.snapshots != 2 }) {
		t.Errorf("want 32 volumes with two snapshots each; got %d, of which the first is %+v", len(p.volumes), p.volumes[0])
	}
}

func TestInterruptKeepsFinishedRounds(t *testing.T) {
	testkit.Need(t, "fio")
	ctx, interrupt := context.WithCancel(t.Context())
	r, p := newRunner(t, "-dir", t.TempDir(), "-rounds", "5", "-cases", "flush,tcp"), &nullPeer{}
	path := filepath.Join(r.dir, "saved.json")
	r.save = func() error {
		interrupt()
		return (&Report{Results: []*Result{r.result}}).save(path)
	}
	selected, _ := selectCases(r.config, r.result.Setup)
	testkit.Check(t, r.run(ctx, selected, []*contender{{Peer: p, name: "null"}}, io.Discard))
	var report Report
	saved, _ := os.ReadFile(path)
	if err := report.merge(saved); err != nil || len(report.Results[0].Rows[0].rounds("null")) != 1 {
		t.Errorf("want one saved round: %v: %s", err, saved)
	}
	if p.created != 1 || p.deleted != 1 || !p.stopped {
		t.Errorf("want one volume, deleted, and the peer stopped: %+v", p)
	}
}

func TestPeersShareDisksThatAreWrittenInAdvance(t *testing.T) {
	if (config{}).diskKind() != memoryDisks {
		t.Skip("disks in memory need root and mkfs.xfs")
	}
	s := &storage{dir: t.TempDir(), inMemory: true, sharedSize: 320 * mib}
	defer s.close()
	first, second := &disks{storage: s}, &disks{storage: s}
	a, errA := first.New(t.Context())
	b, errB := second.New(t.Context())
	if err := errors.Join(errA, errB); err != nil || a == b || filepath.Dir(a) != filepath.Dir(b) || len(s.mounts) != 1 {
		t.Fatalf("got %s and %s on %v, want two directories on one file system: %v", a, b, s.mounts, err)
	}
	if err := errors.Join(first.release(), os.Remove(b), s.close()); err != nil {
		t.Error(err)
	}
}

func TestLackOfMemoryIsReported(t *testing.T) {
	r := &runner{result: &Result{Setup: Setup{Disks: memoryDisks}}, contenders: []*contender{{info: peer.Info{Replicas: 3}}}}
	if err := r.checkMemory(benchCase{state: filled, size: 1 << 50, volumes: 1}); err == nil || !strings.Contains(err.Error(), "-size") {
		t.Errorf("got %v, want an error that names a remedy", err)
	}
	r.diskSize = gib
	if err := r.checkMemory(benchCase{state: snapshotted, size: gib}); err == nil || !strings.Contains(err.Error(), "-disk-size of 2684354560") {
		t.Errorf("got %v, want the size that is needed", err)
	}
	ctx, stop := guardMemory(t.Context(), func() (int64, error) { return -1, nil })
	defer stop()
	select {
	case <-ctx.Done():
	case <-time.After(time.Minute):
	}
	if err := context.Cause(ctx); err == nil || !strings.Contains(err.Error(), "-size") {
		t.Errorf("got %v, want an error that names a remedy", err)
	}
}
