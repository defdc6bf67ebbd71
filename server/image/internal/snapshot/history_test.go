package snapshot

import (
	"errors"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/device/devicetest"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/plain"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/image/internal/volume/volumetest"
	"github.com/gabion-storage/gabion/server/vfs"
)

const grain = grid.Grain

// lab is a disk with the open source A.
type lab struct {
	t      *testing.T
	images *volumetest.Catalog
	all    *Histories
	source *SourceImage
}

// newLab returns a source with checksums that starts with "abc".
func newLab(t *testing.T) *lab {
	t.Helper()
	d := devicetest.New(t)
	testkit.Check(t, volumetest.New(d).Create(volumetest.A, index.Link{}))
	l := openLab(t, d)
	testkit.Check(t, errors.Join(volumetest.Allocate(l.source.Handle), volumetest.Write(l.source, 0, "abc")))
	return l
}

func openLab(t *testing.T, d *devicetest.Disk) *lab {
	t.Helper()
	l, cache := &lab{t: t, images: volumetest.New(d)}, sums.NewCache(new(sums.Budget))
	l.all = NewHistories(d.Device, l.images, cache)
	testkit.Check(t, l.all.Load())
	v, dir := l.images.Open(volumetest.A)
	p := testkit.Must(plain.Open(v, dir, &plain.Shared{Cache: cache}))
	l.source = testkit.Must(l.all.OpenSource(p, volumetest.Idle{}))
	testkit.Check(t, l.source.SetChecksums(true))
	return l
}

// snapshot durably takes a snapshot of the source, and opens it.
func (l *lab) snapshot(id block.VolumeID) *Logged {
	l.t.Helper()
	h, base := l.source.Join(true), l.source.AsBase()
	place := index.Link{Chain: h.ID, Layer: uint32(h.Chain.Append(id, nil).Number)}
	testkit.Check(l.t, errors.Join(base.Sync(), h.Chain.Commit(base), l.images.Create(id, place)))
	testkit.Check(l.t, l.images.Disk.InDir(id.String(), func(dir vfs.Dir) error {
		f := testkit.Must(dir.Open(index.FileName, 0))
		first := func(yield func(index.Slot, error) bool) { yield(index.Slot{Flags: index.Present | index.Written}, nil) }
		return errors.Join(index.WriteNewRecords(f, first), f.Sync(), f.Close())
	}))
	return testkit.Must(l.open(id))
}

func (l *lab) open(id block.VolumeID) (*Logged, error) {
	v, _ := l.images.Open(id)
	testkit.Check(l.t, v.Index.ReadRecords(v.Size()))
	s, err := l.all.OpenLogged(v)
	if err != nil {
		return nil, err
	}
	return s, s.SetChecksums(true)
}

func TestSnapshotsKeepTheirContentThroughAPowerCut(t *testing.T) {
	l := newLab(t)
	l.snapshot(volumetest.B)
	testkit.Check(t, volumetest.Write(l.source, 0, "x"))
	l.snapshot(volumetest.C)
	testkit.Check(t, errors.Join(volumetest.Write(l.source, 0, "yyyy"), l.source.Sync()))
	for _, l := range []*lab{l, openLab(t, l.images.Disk.AfterPowerCut(t))} {
		volumetest.Expect(t, testkit.Must(l.open(volumetest.B)), "abc ")
		volumetest.Expect(t, testkit.Must(l.open(volumetest.C)), "xbc ")
	}
}

func TestRepairOfASnapshotChangesNoOtherImage(t *testing.T) {
	l := newLab(t)
	older, newer := l.snapshot(volumetest.B), l.snapshot(volumetest.C)
	testkit.Check(t, volumetest.Write(newer, grain, "x"))
	volumetest.Expect(t, older, "abc")
	volumetest.Expect(t, newer, "axc")
	volumetest.Expect(t, l.source, "abc")
}

func TestDiffOfTwoLayersListsTheWritesBetweenThem(t *testing.T) {
	l := newLab(t)
	older := l.snapshot(volumetest.B)
	testkit.Check(t, volumetest.Write(l.source, grain, "x"))
	newer := l.snapshot(volumetest.C)
	testkit.Check(t, volumetest.Write(l.source, 0, "yyy"))
	m := testkit.Must(block.NewChangeMap(0, devicetest.Extent))
	testkit.Check(t, newer.Diff(older, m, grid.Range{End: devicetest.Extent}))
	want := []block.ChangedRange{{Offset: grain, Length: grain, Change: block.Changed}}
	if got := slices.Collect(m.Ranges()); !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestBadBlockOfTheBaseIsReportedForTheSource(t *testing.T) {
	l := newLab(t)
	s := l.snapshot(volumetest.B)
	testkit.Check(t, l.source.Data.WriteData([]byte{1}, grain))
	if err := s.Read(make([]byte, 3*grain), 0); !errors.Is(err, block.ErrCorrupt) {
		t.Fatalf("got %v, want ErrCorrupt", err)
	}
	if lost := l.source.Entry.Losses.Get().Ranges; !slices.Equal(lost, grid.Ranges{grid.WholeBlocks(grain, grain)}) {
		t.Errorf("the source has lost %v", lost)
	}
}

func TestSnapshotDoesNotOpenWithoutItsBase(t *testing.T) {
	l := newLab(t)
	l.snapshot(volumetest.B)
	l.source.Close() // and the catalog cannot open it again
	if _, err := l.open(volumetest.B); !errors.Is(err, block.ErrCorrupt) {
		t.Errorf("got %v, want ErrCorrupt", err)
	}
}
