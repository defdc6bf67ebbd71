package image

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"testing"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
)

// TestLargeExtents crashes an image whose extents have several pages, also per paged bit.
func TestLargeExtents(t *testing.T) {
	for _, size := range []int64{64 << 20, 1 << 30} {
		t.Run(fmt.Sprint(size>>20, "MiB"), func(t *testing.T) {
			l, rng := newSumsLab(t, size), rand.New(rand.NewPCG(1, uint64(size)))
			var places []int64 // of two blocks, in different pages
			for _, page := range []int64{0, 1, 2, 9, 10, 11, 17, l.source().Sums.Layout.PerExtent - 1} {
				for _, first := range []int64{0, l.source().Sums.Layout.PerExtent} {
					_, end := l.source().Sums.Layout.Span(first + page)
					places = append(places, end-grain)
				}
			}
			for round := range uint64(40) {
				for range rng.IntN(30) {
					if at := places[rng.IntN(len(places))]; rng.IntN(6) == 0 {
						testkit.Check(t, l.Checkpoint())
					} else if rng.IntN(5) == 0 {
						testkit.Check(t, do(l.Image, erase(block.OpTrim, false, grid.Down(at/2), at-grid.Down(at/2)+grain)))
					} else {
						testkit.Check(t, do(l.Image, put(1, at, fill(byte(rng.Uint32()), 2*grain))))
					}
				}
				stale := map[block.ExtentIndex]uint64{}
				for _, s := range l.stale() {
					stale[s.Extent] = s.Regions
				}
				l.crash(round)
				for _, at := range places {
					for _, at := range []int64{at, at + grain} {
						e := l.handle.Index.ExtentAt(at)
						if b := inspected(t, l.Image, at); b.Condition != block.Good && stale[e]&l.handle.Index.Geometry.Regions(e, at, grain) != 0 && b.Condition <= block.Suspect {
							testkit.Check(t, verdict(l.Image, block.Vouch, at, b.Sum))
						}
						hasCondition(t, l.Image, at, block.Good)
					}
				}
				if n := l.disk.Integrity(); n.CorruptBlocks+n.DamagedPages != 0 {
					t.Fatalf("round %d: %+v", round, n)
				}
				age(t, l.Image)
			}
		})
	}
}

// TestCacheStaysWithinItsBudget races reads, writes, evictions, checkpoints and removals over a
// working set that is ten times as large as the cache.
func TestCacheStaysWithinItsBudget(t *testing.T) {
	const pages, workers, budget = 16, 6, 16 * cachedPageCost
	m := labFS(t)
	d := openDisk(t, m, func(c *Config) { c.Cache = NewCacheBudget(budget) })
	images := []*Image{summedImage(t, d, volA, 6*pages*extent), summedImage(t, d, volB, 6*pages*extent)}
	var running errgroup.Group
	for w := range int64(workers) {
		running.Go(func() error {
			rng, i := rand.New(rand.NewPCG(2, uint64(w))), images[w%2]
			content, p := map[int64]byte{}, make([]byte, grain)
			for range 1000 {
				at := rng.Int64N(5*pages)*extent + w*grain
				if done, _ := i.readCached(p, at); !done {
					if err := i.ReadAt(p, at); err != nil {
						return err
					}
				}
				if size := d.Integrity().CacheBytes; size > budget || !bytes.Equal(p, fill(content[at], grain)) {
					return fmt.Errorf("the cache has %d bytes, and the block at %d starts with %d", size, at, p[0])
				}
				content[at]++
				if err := writeQuickly(i, put(1, at, fill(content[at], grain))); err != nil {
					return err
				}
			}
			return nil
		})
	}
	for _, i := range images {
		running.Go(func() (err error) {
			last := []block.GroupIndex{5}
			for n := 0; n < 40 && err == nil; n++ {
				d.TrimChecksums()
				err = errors.Join(i.Checkpoint(), do(i, put(1, 5*pages*extent, blocksOf("m"))), i.ClearDirtyBits(1, true),
					i.Settle(1, nil, last), i.Arrive(1, last))
			}
			return err
		})
	}
	testkit.Check(t, running.Wait())
	testkit.Check(t, images[0].content.Checkpoint(index.IdleExtents))
	after := getImage(t, openDisk(t, m.Crash(0)), volA)
	testkit.Check(t, after.SetChecksums(true))
	for at := int64(0); at < after.Size(); at += extent {
		hasCondition(t, after, at, block.Good)
		hasCondition(t, after, at+2*grain, block.Good)
	}
}

// writeQuickly writes on a fast path if it can.
func writeQuickly(i *Image, w *block.IO) error {
	if err := i.Reserve(w); err != nil {
		return err
	}
	if done, err := i.cached(w); done {
		return err
	}
	return i.Write(w)
}

func TestHeadSumIsSmallAndShared(t *testing.T) {
	const size = 64 << 20
	l := newSumsLab(t, size)
	for at := int64(0); at < size; at += index.PageSpan { // every page that a full extent has
		testkit.Check(t, do(l.Image, put(1, at, blocksOf("a"))))
	}
	age(t, l.Image)
	pages, err := l.allocated(sums.FileName)
	testkit.Check(t, err)
	if pages != 19*index.PageSize || pages > size*12/10000 {
		t.Errorf("%s takes %d bytes", sums.FileName, pages)
	}
	before := spaceUsed(t, l.disk)
	testkit.Check(t, l.StartClone(into(l.Image, volB, 1)))
	testkit.Check(t, l.FinishClone(t.Context(), volB))
	if grown := spaceUsed(t, l.disk) - before; grown >= pages/2 {
		t.Errorf("the snapshot takes %d bytes", grown)
	}
	clone := getImage(t, l.disk, volB)
	testkit.Check(t, clone.SetChecksums(true))
	testkit.Check(t, do(l.Image, put(2, 0, blocksOf("b"))))
	age(t, l.Image)
	hasCondition(t, clone, 0, block.Good)
	tamper(t, clone, index.PageSpan, []byte{1})
	hasCondition(t, clone, index.PageSpan, block.Corrupt)
	testkit.Check(t, l.Settle(1, nil, allGroups(l.Image)))
	if pages, err = l.allocated(sums.FileName); pages != 0 || err != nil {
		t.Errorf("%d bytes are left after a removal: %v", pages, err)
	}
}
