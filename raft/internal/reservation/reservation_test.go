package reservation

import (
	"errors"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/statetest"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
	"github.com/gabion-storage/gabion/server/block"
)

const gib = 1 << 30

// Volume v0 has all its extent groups on the first disks of three nodes, and no other disk has room.
func TestOwedSpaceIsNotPromisedAgain(t *testing.T) {
	const spare = 10 * gib // on each of those disks, when v0 has all its space
	for name, c := range map[string]struct {
		thin, unreported bool
		owned, reserved  float64 // as parts of v0
	}{
		"nothing is allocated yet":    {reserved: 1},
		"half is allocated":           {owned: 0.5, reserved: 0.5},
		"all is allocated":            {owned: 1},
		"more than all is allocated":  {owned: 1.5},
		"the volume is thin":          {thin: true},
		"the disks have not reported": {unreported: true},
	} {
		t.Run(name, func(t *testing.T) {
			f := statetest.NewFleet(t, 3, 1, time.Unix(1e9, 0))
			if !c.thin {
				change := &metapb.SetPolicy{VolumeId: statetest.VolumeID(0).String(), Changes: &metapb.Policy{Preallocate: new(true)}}
				f.Commit(&metapb.Command{Kind: &metapb.Command_SetPolicy{SetPolicy: change}})
			}
			v0 := f.View().VolumeByName("v0")
			part := func(p float64) int64 { return int64(p * float64(v0.Size)) }
			l := Ledger{View: f.View(), Topology: placement.Cell{Nodes: f.View().Nodes()}}
			l.Owned = func(_ *metadata.View, volume, _ string) (int64, bool) {
				if volume != v0.Id {
					return 0, !c.unreported
				}
				return part(c.owned), !c.unreported
			}
			for _, r := range f.Reports {
				d := proto.CloneOf(query.Disk(f.View(), r.Disks[0].Id))
				d.Capacity, d.Available = 1000*gib, 150*gib+part(c.reserved)+spare
				l.Topology.Disks = append(l.Topology.Disks, d)
			}
			for size, want := range map[int64]error{spare - gib: nil, spare + gib: block.ErrNoSpace} {
				created := &metapb.Volume{Id: statetest.VolumeID(1).String(), WantedSize: size, Policy: v0.Wanted()}
				if err := l.Check(created); !errors.Is(err, want) {
					t.Errorf("a new volume of %s: got %v, want %v", block.FormatSize(size), err, want)
				}
				if fits := l.Capacity(v0.Wanted(), "").Available; (size <= fits) != (want == nil) {
					t.Errorf("the capacity is %s", block.FormatSize(fits))
				}
				grown := proto.CloneOf(v0)
				grown.WantedSize = part(c.owned+c.reserved) + size
				if err := l.Check(grown); !c.thin && !errors.Is(err, want) {
					t.Errorf("resizing v0 to %s: got %v, want %v", block.FormatSize(grown.WantedSize), err, want)
				}
			}
		})
	}
}
