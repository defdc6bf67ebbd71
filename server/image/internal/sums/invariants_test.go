package sums

import (
	"log/slog"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// cachedSums returns the checksums of an image with one present extent, whose first page is cached.
func cachedSums(t *testing.T) (*Sums, *Page) {
	const size = block.MinExtentSize
	fs, d := vfstest.NewMem(), device.New(slog.New(slog.DiscardHandler), nil)
	d.Geometry = block.Geometry{ExtentSize: size}
	testkit.Check(t, d.OpenInstance(fs, "", block.UUID{}, vfs.Identity{}, false))
	testkit.Check(t, fs.MkdirAll("/image"))
	dir := testkit.Must(fs.OpenDir("/image"))
	f := testkit.Must(dir.Open(index.FileName, vfs.Create))
	testkit.Check(t, index.WriteNewHeader(f, index.Header{ExtentSize: size, Size: size}))
	testkit.Check(t, index.WriteNewRecords(f, func(yield func(index.Slot, error) bool) {
		yield(index.Slot{Flags: index.Present}, nil)
	}))
	x := testkit.Must(index.Open(d, dir, block.VolumeID{}, "image"))
	testkit.Check(t, x.ReadRecords(size))
	s := New(d, NewCache(new(Budget)), "image", x.Coverage)
	testkit.Check(t, s.Touch([]int64{0}))
	return s, s.pages[0]
}

func TestEachBrokenInvariantIsFound(t *testing.T) {
	s, _ := cachedSums(t)
	testkit.Check(t, s.CheckInvariants())
	for message, damage := range map[string]func(*Sums, *Page){
		"in the wrong list":       func(_ *Sums, p *Page) { p.dirty = true },
		"does not know it":        func(s *Sums, _ *Page) { clear(s.pages) },
		"a list of 1 pages":       func(s *Sums, _ *Page) { s.cache.clean.length++ },
		"the pages have 1 pins":   func(_ *Sums, p *Page) { p.pins++ },
		"was reused":              func(s *Sums, p *Page) { s.pages[1] = p },
		"without a stale bit":     func(_ *Sums, p *Page) { p.MarkAbsent(0, block.MinExtentSize) },
		"writes do not keep them": func(s *Sums, _ *Page) { s.SetOn(true) },
	} {
		s, p := cachedSums(t)
		damage(s, p)
		if err := s.CheckInvariants(); err == nil || !strings.Contains(err.Error(), message) {
			t.Errorf("want %q, got %v", message, err)
		}
	}
}
