package transfer

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// lateDisk is the leader of a cluster with one disk, whose reports are 2 s old. Sizes are in pieces.
type lateDisk struct {
	metapb.MetadataClient
	free, reclaimable int64

	writes  []time.Time
	freedAt time.Time
	held    int64
}

func (d *lateDisk) ReserveSpace(_ context.Context, in *metapb.ReserveSpaceRequest, _ ...grpc.CallOption) (*metapb.ReserveSpaceResponse, error) {
	if !d.freedAt.IsZero() && time.Now().After(d.freedAt) {
		d.free, d.reclaimable = d.free+d.reclaimable, 0
	}
	free := d.free
	for _, at := range d.writes {
		if time.Since(at) >= 2*time.Second {
			free--
		}
	}
	d.held = 0
	for _, bytes := range in.GetGroupBytes() {
		d.held += bytes / pieceSize
	}
	switch {
	case d.held > free+d.reclaimable, d.held > free && in.GetFreeOnly():
		return nil, block.ErrNoSpace
	case d.held > free && d.freedAt.IsZero():
		d.freedAt = time.Now().Add(time.Minute)
	}
	return &metapb.ReserveSpaceResponse{GroupSize: 1 << 30, Free: new(free * pieceSize), Freeing: d.held > free}, nil
}

// The disk has 100 free pieces.
func TestLoadStaysWithinItsSpace(t *testing.T) {
	for name, c := range map[string]struct {
		bound, exact, reclaimable int64 // a bound of 0 is unknown
		reads, reclaims           bool
		writes                    int
		err                       error
	}{
		"the bound fits":         {bound: 90, exact: 50, writes: 50},
		"the bound would purge":  {bound: 150, exact: 50, reclaimable: 100, reads: true, writes: 50},
		"the data needs a purge": {bound: 150, exact: 120, reclaimable: 100, reads: true, reclaims: true, writes: 120},
		"the data is too large":  {bound: 150, exact: 120, reads: true, err: block.ErrNoSpace},
		"a stream is too long":   {exact: 120, writes: 100, err: block.ErrNoSpace},
	} {
		synctest.Test(t, func(t *testing.T) {
			disk, reads := &lateDisk{free: 100, reclaimable: c.reclaimable}, false
			estimate := func(e *backup.Estimate) error {
				if reads = e.Reads(0, c.bound*pieceSize); reads {
					e.Add(0, c.exact*pieceSize)
				}
				return nil
			}
			if c.bound == 0 {
				estimate = nil
			}
			d := &device{cluster: Cluster{API: disk}, volume: &metapb.Volume{}}
			err := d.reserve(t.Context(), estimate)
			for n := int64(0); n < c.exact && err == nil; n++ {
				err = d.space.spend(t.Context(), n*pieceSize, pieceSize, func() error { disk.writes = append(disk.writes, time.Now()); return nil })
			}
			if began := time.Now(); err != nil && (d.space.await(t.Context(), 0, pieceSize) == nil || time.Since(began) > 0) {
				t.Errorf("%s: the next write is not refused at once", name)
			}
			d.space.release(t.Context())
			if want := c.bound > 0; d.space.barelyBegun() != want {
				t.Errorf("%s: a lack of space deletes the volume: %t", name, !want)
			}
			if !errors.Is(err, c.err) || len(disk.writes) != c.writes || reads != c.reads || disk.freedAt.IsZero() == c.reclaims || disk.held != 0 {
				t.Errorf("%s: %v after %d writes; read: %t, reclaimed at %v, still held: %d", name, err, len(disk.writes), reads, disk.freedAt, disk.held)
			}
		})
	}
}

// deletableVolume accepts the deletion of its volume.
type deletableVolume struct{ unchangingVolume }

func (deletableVolume) DeleteVolume(context.Context, *metapb.DeleteVolumeRequest, ...grpc.CallOption) (*metapb.DeleteVolumeResponse, error) {
	return &metapb.DeleteVolumeResponse{}, nil
}

func TestWithdrawalRules(t *testing.T) {
	for name, row := range map[string]struct {
		blank   bool
		cause   error
		load    *metapb.Load
		deletes bool
	}{
		"no exception":         {true, block.ErrNoSpace, &metapb.Load{Loader: "me"}, true},
		"it has data":          {false, block.ErrNoSpace, &metapb.Load{Loader: "me"}, false},
		"another cause":        {true, block.ErrIO, &metapb.Load{Loader: "me"}, false},
		"another loader":       {true, block.ErrNoSpace, &metapb.Load{Loader: "other"}, false},
		"the cluster restores": {true, block.ErrNoSpace, &metapb.Load{Loader: "me", Target: "offsite"}, false},
		"it has finished":      {true, block.ErrNoSpace, &metapb.Load{Loader: "me", Finished: true}, false},
	} {
		l := &loader{Cluster: Cluster{API: deletableVolume{unchangingVolume{volume: &metapb.Volume{Load: row.load}}}}, name: "me", blank: row.blank}
		if l.withdraw(t.Context(), row.cause) != row.deletes {
			t.Errorf("%s: want a deletion: %t", name, row.deletes)
		}
	}
}
