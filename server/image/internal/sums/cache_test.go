package sums

import (
	"bytes"
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/device/devicetest"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/vfs"
)

// storedSums returns the checksums of an image with a page for each of twice as many extents as its
// cache holds. head.sum has all pages, and the cache has the last ones.
func storedSums(t *testing.T) *Sums {
	t.Helper()
	d := devicetest.New(t)
	dir := d.ImageDir("image")
	testkit.Check(t, device.WriteNew(dir, index.FileName, func(f vfs.File) error {
		return errors.Join(
			index.WriteNewHeader(f, index.Header{ExtentSize: devicetest.Extent, Size: 2 * minCachedPages * devicetest.Extent}),
			index.WriteNewRecords(f, func(yield func(index.Slot, error) bool) { yield(index.Slot{Flags: index.Present}, nil) }),
		)
	}))
	x := testkit.Must(index.Open(d.Device, dir, block.VolumeID{}, "image"))
	testkit.Check(t, x.ReadRecords(x.Headers.Size()))
	s := New(d.Device, NewCache(new(Budget)), "image", x.Coverage)
	for page := range int64(2 * minCachedPages) {
		record(t, s, page, 'a')
	}
	testkit.Check(t, s.FlushAll())
	return s
}

func blockOf(b byte) []byte { return bytes.Repeat([]byte{b}, grid.Grain) }

// record gives the first block of a page the checksum of a content.
func record(t *testing.T, s *Sums, page int64, b byte) {
	t.Helper()
	off, _ := s.Layout.Span(page)
	testkit.Check(t, s.Each(off, off+grid.Grain, false, func(p *Page) error {
		p.Record(blockOf(b), off)
		return nil
	}))
}

func TestEvictedPagesStillVerify(t *testing.T) {
	s := storedSums(t)
	for page := range int64(2 * minCachedPages) {
		off, _ := s.Layout.Span(page)
		testkit.Check(t, s.Verify(blockOf('a'), off))
		for range 2 {
			if err := s.Verify(blockOf('x'), off); !errors.Is(err, block.ErrCorrupt) {
				t.Fatalf("page %d accepts other data: %v", page, err)
			}
		}
	}
	if n := s.cache.Totals().CorruptBlocks; n != 2*minCachedPages || s.cache.size() > minCachedPages {
		t.Errorf("%d corrupt blocks, and %d cached pages", n, s.cache.size())
	}
}

func TestLookupsThatGiveUpKeepNoPinAndTakeNoMemory(t *testing.T) {
	s := storedSums(t)
	for page := range int64(minCachedPages) {
		if off, _ := s.Layout.Span(page); s.HoldFrom(FromMemory, new(Held), off, grid.Grain) {
			t.Fatalf("page %d is cached", page)
		}
	}
	if last, _ := s.Layout.Span(2*minCachedPages - 1); !s.HoldFrom(FromMemory, new(Held), last, grid.Grain) {
		t.Fatal("the last page is not cached")
	}
	if c := s.cache; c.pins != 1 || c.size()+c.unused.length > minCachedPages {
		t.Errorf("%d pins, %d cached pages and %d unused ones", c.pins, c.size(), c.unused.length)
	}
}

// A lookup that gives up has vacated a page, which must not make the cache look roomy.
func TestTrimContinuesAfterALookupGaveUp(t *testing.T) {
	s := storedSums(t)
	for page := range int64(minCachedPages) {
		record(t, s, minCachedPages+page, 'b')
	}
	testkit.Check(t, s.Touch([]int64{0}))
	if s.HoldFrom(FromMemory, new(Held), devicetest.Extent, grid.Grain) {
		t.Fatal("the page is cached")
	}
	if testkit.Check(t, s.cache.Trim()); s.cache.dirty.length > minCachedPages/4 {
		t.Errorf("%d pages stay dirty", s.cache.dirty.length)
	}
}
