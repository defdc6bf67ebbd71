package service

import (
	"context"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// comparer fakes DiffImages for all disks.
type comparer struct {
	*mate
	mu     sync.Mutex
	answer func(*metapb.DiffImagesRequest) ([]*metapb.ChangedRange, error)
}

func (c *comparer) DiffImages(_ context.Context, in *metapb.DiffImagesRequest) (*metapb.DiffImagesResponse, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	ranges, err := c.answer(in)
	return &metapb.DiffImagesResponse{Ranges: ranges}, metapb.ToStatus(err)
}

// diffLab has a volume of one extent group on two disks, and its snapshots a and b.
type diffLab struct {
	*world
	disks   []*metapb.Disk
	servers *comparer
	a, b    string
	primary *primary
}

func newDiffLab(t *testing.T, identical bool) *diffLab {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	wantError(t, err, nil)
	l := &diffLab{servers: &comparer{mate: &mate{listener: listener, server: grpc.NewServer(), process: proc}}}
	metapb.RegisterMetadataServer(l.servers.server, l.servers)
	var served sync.WaitGroup
	served.Go(func() { _ = l.servers.server.Serve(listener) })
	t.Cleanup(func() { l.servers.server.Stop(); served.Wait() })
	l.world, l.disks = clusterOf(t, 2)
	for _, d := range l.disks {
		l.hear(d, l.servers.mate)
	}
	p := l.serve(l.createReplicated("v", 2).Id, "n1", l.disks...)
	p.commit(l.disks...)
	l.primary, l.a, l.b = p, p.snapshotNow("v", "a", identical), p.snapshotNow("v", "b", identical)
	return l
}

func (p *primary) snapshotNow(volume, name string, identical bool) string {
	p.w.t.Helper()
	return p.cutNow(snapshotOf(volume, name), identical)
}

func (p *primary) cutNow(in *metapb.CutVolumeRequest, identical bool) string {
	p.w.t.Helper()
	done := p.w.creating(p.w.t.Context(), in)
	clone := p.asked()
	p.must(&metapb.ProposeRequest_TakeClone{TakeClone: &metapb.TakeClone{VolumeId: clone.Volume.Id, Generation: 1, Identical: identical}})
	p.finish(clone)
	wantError(p.w.t, (<-done).err, nil)
	return clone.Volume.Id
}

// expect compares a and b. It writes a range as FIRST+BLOCKS:CHANGE.
func (l *diffLab) expect(want string, answer func(*metapb.DiffImagesRequest) ([]*metapb.ChangedRange, error)) {
	l.t.Helper()
	l.servers.mu.Lock()
	l.servers.answer = answer
	l.servers.mu.Unlock()
	var got []string
	for r, err := range client.Changes(l.t.Context(), l.Client, l.a, l.b, 0) {
		wantError(l.t, err, nil)
		got = append(got, fmt.Sprintf("%d+%d:%s", r.GetOffset()/4096, r.GetLength()/4096, []string{"", "zero", "data", "assumed"}[r.Change()]))
	}
	if strings.Join(got, " ") != want {
		l.t.Errorf("got %q, want %q", got, want)
	}
}

func dataAt(first, blocks int64) []*metapb.ChangedRange {
	return []*metapb.ChangedRange{{Offset: first * 4096, Length: blocks * 4096}}
}

func TestDiffCountsTheUnknownAsChanged(t *testing.T) {
	t.Parallel()
	l := newDiffLab(t, true)
	l.expect("1+2:data", func(in *metapb.DiffImagesRequest) ([]*metapb.ChangedRange, error) {
		if in.DiskId == l.disks[0].Id {
			return nil, block.ErrIO
		}
		return dataAt(1, 2), nil
	})
	// Each disk has lost one of the images.
	l.expect("0+2:zero 2+4:assumed", func(in *metapb.DiffImagesRequest) ([]*metapb.ChangedRange, error) {
		switch {
		case in.Base != nil, (in.Image.VolumeId == l.a) == (in.DiskId == l.disks[0].Id):
			return nil, block.ErrNotFound
		case in.Image.VolumeId == l.a:
			return dataAt(0, 4), nil
		}
		return dataAt(2, 4), nil
	})
	// The servers are too old.
	l.expect("0+65536:assumed 65536+65536:assumed 131072+65536:assumed 196608+65536:assumed",
		func(*metapb.DiffImagesRequest) ([]*metapb.ChangedRange, error) { return nil, block.ErrUnsupported })
}

func TestDiffDiscardsAnAnswerFromAReplicaThatLeft(t *testing.T) {
	t.Parallel()
	l := newDiffLab(t, true)
	p := l.serve(l.b, "n1", l.disks...)
	l.expect("7+1:data", func(in *metapb.DiffImagesRequest) ([]*metapb.ChangedRange, error) {
		if in.DiskId == l.disks[0].Id {
			return nil, p.markOut(l.disks[0], true)
		}
		return dataAt(7, 1), nil
	})
}

func TestDiffAssumesRegionsInWhichReplicasMayDiffer(t *testing.T) {
	t.Parallel()
	l := newDiffLab(t, false)
	l.expect("0+1:data 8+8:assumed", func(in *metapb.DiffImagesRequest) ([]*metapb.ChangedRange, error) {
		switch {
		case !in.Dirty:
			return dataAt(0, 1), nil
		case in.DiskId == l.disks[1].Id && in.Image.VolumeId == l.a:
			return dataAt(8, 8), nil
		}
		return nil, nil
	})
}

// newBaselineLab makes a the deleted snapshot of a backup, and b the snapshot of the next.
func newBaselineLab(t *testing.T, identical bool) *diffLab {
	l := newDiffLab(t, true)
	backUp := func(name string, identical bool) string {
		in := snapshotOf("v", name)
		in.BackupSeries = "hourly"
		return l.primary.cutNow(in, identical)
	}
	l.a = backUp("first", true)
	testkit.Must(l.ReleaseSnapshot(t.Context(), &metapb.ReleaseSnapshotRequest{SnapshotId: l.a}))
	testkit.Must(l.DeleteVolume(t.Context(), &metapb.DeleteVolumeRequest{Volume: byName("first")}))
	l.b = backUp("second", identical)
	return l
}

func TestDiffFromABaseline(t *testing.T) {
	t.Parallel()
	const noRecord = "0+20:zero 20+1:data 21+65515:zero"
	zeros := []*metapb.ChangedRange{{Offset: 8 * 4096, Length: 4096, Zero: true}}
	for name, c := range map[string]struct {
		identical bool
		records   [2][]*metapb.ChangedRange // of the first step; nil: the disk has none
		want      string
	}{
		"the first record":                   {true, [2][]*metapb.ChangedRange{zeros, zeros}, "8+1:zero"},
		"the first disk has crashed":         {true, [2][]*metapb.ChangedRange{nil, dataAt(3, 1)}, "3+1:data"},
		"the second disk has crashed":        {true, [2][]*metapb.ChangedRange{dataAt(3, 1), nil}, "3+1:data"},
		"both have crashed":                  {true, [2][]*metapb.ChangedRange{}, noRecord},
		"replicas that may differ":           {false, [2][]*metapb.ChangedRange{zeros, dataAt(3, 1)}, "3+1:data 8+1:data"},
		"the same, without the first record": {false, [2][]*metapb.ChangedRange{nil, dataAt(3, 1)}, "3+1:data 12+2:assumed"},
		"the same, without the second":       {false, [2][]*metapb.ChangedRange{dataAt(3, 1), nil}, "3+1:data 12+2:assumed"},
	} {
		t.Run(name, func(t *testing.T) {
			l := newBaselineLab(t, c.identical)
			l.expect(c.want, func(in *metapb.DiffImagesRequest) ([]*metapb.ChangedRange, error) {
				record := c.records[slices.IndexFunc(l.disks, func(d *metapb.Disk) bool { return d.Id == in.DiskId })]
				switch {
				case in.Offset > 0:
					return nil, nil
				case in.Dirty:
					return dataAt(12, 2), nil
				case !in.Recorded:
					return dataAt(20, 1), nil
				case record == nil || in.Base.VolumeId != l.a || in.Base.AdmittedGeneration != 1:
					return nil, block.ErrNotFound
				}
				return record, nil
			})
		})
	}
}

func TestDiffPagesAndRefusals(t *testing.T) {
	t.Parallel()
	l := newDiffLab(t, true)
	l.servers.mu.Lock()
	l.servers.answer = func(in *metapb.DiffImagesRequest) (ranges []*metapb.ChangedRange, _ error) {
		for n := range int64(diffPageRanges) {
			ranges = append(ranges, dataAt(in.Offset/4096+2*n, 1)...)
		}
		return ranges, nil
	}
	l.servers.mu.Unlock()
	page, err := l.DiffSnapshots(t.Context(), &metapb.DiffSnapshotsRequest{SnapshotId: l.b, Offset: 4096})
	if err != nil || len(page.Ranges) != diffPageRanges || page.NextOffset != 4096+block.MaxDiff || page.Size != gib {
		t.Errorf("a page of %d ranges up to %d: %v", len(page.GetRanges()), page.GetNextOffset(), err)
	}
	for in, sentinel := range map[*metapb.DiffSnapshotsRequest]error{
		{SnapshotId: l.b, Offset: 512}:        block.ErrInvalid,
		{SnapshotId: l.b, Offset: -4096}:      block.ErrInvalid,
		{SnapshotId: l.b, Offset: 2 * gib}:    block.ErrInvalid,
		{SnapshotId: l.volume("v").Volume.Id}: block.ErrInvalid,
		{SnapshotId: l.b, BaseId: proc}:       block.ErrNotFound,
	} {
		_, err := l.DiffSnapshots(t.Context(), in)
		wantError(t, err, sentinel)
	}
}
