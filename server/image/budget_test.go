package image

import (
	"fmt"
	"math/bits"
	"math/rand/v2"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
)

// database is a clean image with data in every extent. Its writes pass through the index only,
// which keeps terabytes cheap.
type database struct {
	*Image
	t   *testing.T
	rng *rand.Rand
	seq block.Sequence
}

func newDatabase(t *testing.T, size int64, checksums bool) *database {
	t.Helper()
	const seed = 1
	t.Logf("seed %d", seed)
	d := &database{Image: imageOfSize(t, size, checksums), t: t, rng: rand.New(rand.NewPCG(seed, 0))}
	d.write(0, size)
	testkit.Check(t, d.Sync())
	testkit.Check(t, d.ClearDirtyBits(d.seq, true))
	testkit.Check(t, d.Checkpoint())
	return d
}

func (d *database) write(off, length int64) {
	d.seq++
	a := index.Access{Off: off, Length: length, Seq: d.seq}
	testkit.Check(d.t, d.handle.Index.Admit(&a))
	d.handle.Index.Finish(&a)
}

func (d *database) below(end int64) func() int64 {
	return func() int64 { return grid.Down(d.rng.Int64N(end)) }
}

// run writes at a rate per second, with two rounds of expiry per period. It returns the commits per
// write.
func (d *database) run(periods, rate int, offset func() int64) float64 {
	first := d.seq
	commits := commitsDuring(d.Image, func() {
		for range periods {
			for range 2 {
				upto := d.seq
				for range 15 * rate {
					d.write(offset(), grain)
				}
				testkit.Check(d.t, d.Sync())
				d.ExpireDirtyBits(upto)
			}
			testkit.Check(d.t, d.Checkpoint())
		}
	})
	return float64(commits) / float64(d.seq-first)
}

// afterCrash lists the regions that a crash would leave to compare.
func (d *database) afterCrash() []block.DirtyExtent {
	return d.marked(func(r index.Slot) uint64 { return r.Behind })
}

func atMostRegions(t *testing.T, what string, dirty []block.DirtyExtent, limit int) {
	t.Helper()
	regions := 0
	for _, m := range dirty {
		regions += bits.OnesCount64(m.Regions)
	}
	if t.Logf("%s: %d regions", what, regions); regions > limit {
		t.Errorf("%s: more than %d regions", what, limit)
	}
}

func eachDatabase(t *testing.T, scenario func(*testing.T, *database)) {
	for _, c := range []struct {
		gibibytes int64
		checksums bool
	}{{204, false}, {204, true}, {2048, true}} {
		t.Run(fmt.Sprintf("%d GiB, checksums %t", c.gibibytes, c.checksums), func(t *testing.T) {
			t.Parallel()
			scenario(t, newDatabase(t, c.gibibytes<<30, c.checksums))
		})
	}
}

func TestUniformWritesPayForTheirBits(t *testing.T) {
	eachDatabase(t, func(t *testing.T, d *database) {
		const rate = 300
		first, later := d.run(1, rate, d.below(d.Size())), d.run(4, rate, d.below(d.Size()))
		if t.Logf("commits per write: %.3f in the first period, then %.4f", first, later); first > 0.35 || later > 0.01 {
			t.Error("too many commits")
		}
		atMostRegions(t, "a failover compares", d.Behind(), 15*rate)
		atMostRegions(t, "the patrol reads", d.RecentlyStale(), 30*rate)

		d.run(maxPaidPeriods/2, 1, d.below(grain))
		if again := d.run(1, rate, d.below(d.Size())); again > 0.01 {
			t.Errorf("%.3f commits per write after a pause", again)
		}
		d.run(maxPaidPeriods, 1, d.below(grain))
		atMostRegions(t, "5 minutes later, a crash leaves", d.afterCrash(), 1)
	})
}

func TestOtherWritesKeepACrashCheap(t *testing.T) {
	eachDatabase(t, func(t *testing.T, d *database) {
		d.run(3, 5, d.below(d.Size()))
		atMostRegions(t, "5 writes a second", d.afterCrash(), 5*30+8*block.RegionsPerExtent) // a few extents get two

		var off int64
		const streamRate = 500 // regions per second
		d.run(3, streamRate, func() int64 { off += d.handle.Index.Geometry.RegionSize(); return off })
		atMostRegions(t, "a stream", d.afterCrash(), streamRate*31)

		d.run(3, 300, d.below(8<<30))
		atMostRegions(t, "a table of 8 GiB", d.afterCrash(), 8<<10)
	})
}
