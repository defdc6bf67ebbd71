package cluster_test

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// mixVolume is a volume, snapshot or clone, with the content that it should have.
type mixVolume struct {
	name      string
	size      int64
	conn      *raw                   // nil for a snapshot
	pieces    map[int64]*storedPiece // by offset
	snapshots []*mixVolume
}

// storedPiece is one stored copy of a piece. Relatives that share its blocks share the pointer.
type storedPiece struct{ seed uint64 }

// save copies a piece to the log of the snapshots that have it, even if a clone keeps the original.
func (v *mixVolume) save(off int64) {
	old := v.pieces[off]
	if old == nil {
		return
	}
	saved := new(*old)
	for _, s := range v.snapshots {
		if s.pieces[off] == old {
			s.pieces[off] = saved
		}
	}
}

// mixPiece is the unit in which a mix writes.
const mixPiece = 4 * mib

// mix is a random population of volumes, snapshots and clones with three replicas.
type mix struct {
	*site
	random        *rand.Rand
	all, writable []*mixVolume
}

// stored is the bytes of one replica of everything, counting shared pieces once.
func (m *mix) stored() int64 {
	pieces := map[*storedPiece]bool{}
	for _, v := range m.all {
		for _, p := range v.pieces {
			pieces[p] = true
		}
	}
	return int64(len(pieces)) * mixPiece
}

func (m *mix) attach(t *testing.T, v *mixVolume, flags ...string) {
	t.Helper()
	s := m.Servers[m.random.IntN(len(m.Servers))]
	u, err := s.Attach(t.Context(), v.name, flags...)
	testkit.Check(t, err)
	v.conn = connect(t, s, u)
}

// add creates a volume, or a snapshot or a clone of an earlier one.
func (m *mix) add(t *testing.T) {
	t.Helper()
	v := &mixVolume{name: fmt.Sprint("v", len(m.all)), size: (4 + m.random.Int64N(80)) * mixPiece, pieces: map[int64]*storedPiece{}}
	inherit := func(from []*mixVolume) *mixVolume {
		source := from[m.random.IntN(len(from))]
		v.size, v.pieces = source.size, maps.Clone(source.pieces)
		return source
	}
	switch len(m.all) % 3 {
	case 0:
		cli(t, m.Servers[0], "volume", "create", v.name, "--size", fmt.Sprint(v.size))
	case 1:
		source := inherit(m.writable)
		cli(t, m.Servers[0], "snapshot", "create", source.name, v.name)
		m.all, source.snapshots = append(m.all, v), append(source.snapshots, v)
		return
	case 2:
		cli(t, m.Servers[0], "volume", "create", v.name, "--from", inherit(m.all).name)
	}
	m.attach(t, v)
	m.all, m.writable = append(m.all, v), append(m.writable, v)
}

func (m *mix) write(t *testing.T) {
	t.Helper()
	v := m.writable[m.random.IntN(len(m.writable))]
	off := m.random.Int64N(v.size/mixPiece) * mixPiece
	v.save(off)
	v.pieces[off] = &storedPiece{m.random.Uint64()}
	writeNoise(t, v.conn, v.pieces[off].seed, off, off+mixPiece)
}

// usable is the free space of the smallest rack, since each rack holds one replica of everything.
func (m *mix) usable(t *testing.T) int64 {
	t.Helper()
	list, err := api(t, m.Servers[0]).ListDisks(t.Context(), &metapb.ListDisksRequest{})
	testkit.Check(t, err)
	racks := map[string]int64{}
	for _, s := range m.Servers {
		for _, d := range list.GetDisks() {
			if d.GetNode() == s.Node {
				racks[s.Rack] += d.GetAvailable()
			}
		}
	}
	return slices.Min(slices.Collect(maps.Values(racks)))
}

func TestRandomMixReaches85PercentOfUsableCapacity(t *testing.T) {
	t.Parallel()
	// The planner moves whole extent groups. They must be small next to a disk, as in a real cluster,
	// or the space that remains on the disks of a rack may be too small for any of them.
	spec := rig.Spec{Racks: "r1 r2 r3", BootstrapFlags: []string{"--extent-size", "512KiB"}}
	m := &mix{site: &site{rig.New(spec)}, random: seeded(t)}
	// The racks are equal in total, so that none has room to spare for another.
	for _, extra := range []int64{0, 20, 200, 60, 160, 0, 180, 60, 40} {
		m.AddWith(t, cluster.Options{Disks: []string{rig.Mount(t, "xfs", rig.SmallestXFS+extra*mib)}})
	}
	usable := m.usable(t)
	defer func() {
		if s := m.Servers[0]; t.Failed() {
			t.Logf("at %d%%:\n%s%s%s", 100*m.stored()/usable, cli(t, s, "disk", "list"), cli(t, s, "rebalance"), cli(t, s, "status"))
		}
	}()
	var slowest time.Duration
	for m.add(t); m.stored() < usable*85/100; {
		if m.random.IntN(14) == 0 {
			m.add(t)
		}
		began := time.Now()
		m.write(t)
		slowest = max(slowest, time.Since(began))
	}
	metadata := api(t, m.Servers[0])
	testkit.Eventually(t, time.Minute, "all replicas are in sync", func() bool {
		list, err := metadata.ListNodes(t.Context(), &metapb.ListNodesRequest{})
		return err == nil && !slices.ContainsFunc(list.GetNodes(), func(n *metapb.Node) bool { return n.GetOutdated() > 0 })
	})
	t.Logf("%d volumes, snapshots and clones hold %d of %d MiB; the slowest write took %v\n%s",
		len(m.all), m.stored()/mib, usable/mib, slowest, cli(t, m.Servers[0], "disk", "list"))
	for _, v := range m.all {
		if v.conn == nil {
			m.attach(t, v, "--read-only")
		}
		for off, p := range v.pieces {
			verifyNoise(t, v.conn, p.seed, off, off+mixPiece)
		}
	}
}
