package copying

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/device/devicetest"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/plain"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
	"github.com/gabion-storage/gabion/server/image/internal/volume/volumetest"
)

const grain = grid.Grain

// lab is a disk with the source A, which has checksums and starts with "abc".
type lab struct {
	t      *testing.T
	images *volumetest.Catalog
	plain  plain.Shared
	shared Shared
	source labImage
}

// labImage is a plain image with its copier.
type labImage struct {
	*snapshot.SourceImage
	copier *Copier
}

func newLab(t *testing.T, reflink bool) *lab {
	t.Helper()
	d := devicetest.New(t)
	d.Reflink = reflink
	l := &lab{t: t, images: volumetest.New(d)}
	l.plain.Cache = sums.NewCache(new(sums.Budget))
	l.shared.Histories, l.shared.Replace = snapshot.NewHistories(d.Device, l.images, l.plain.Cache), l.replace
	l.source = l.create(volumetest.A)
	testkit.Check(t, volumetest.Write(l.source, 0, "abc"))
	return l
}

// replace is a Replacer for volumes without an image.
func (l *lab) replace(clone block.Clone, _ <-chan struct{}, _ func() error, install func(*volume.Entry) error) error {
	return install(l.images.EntryFor(clone.Volume))
}

func (l *lab) create(id block.VolumeID) labImage {
	l.t.Helper()
	testkit.Check(l.t, l.images.Create(id, index.Link{}))
	i := l.open(id)
	testkit.Check(l.t, volumetest.Allocate(i.Handle))
	return i
}

func (l *lab) open(id block.VolumeID) labImage {
	l.t.Helper()
	v, dir := l.images.Open(id)
	i := testkit.Must(l.shared.Histories.OpenSource(testkit.Must(plain.Open(v, dir, &l.plain)), volumetest.Idle{}))
	testkit.Check(l.t, i.SetChecksums(true))
	return labImage{i, l.shared.ForSource(i)}
}

// start starts a clone of the source, and returns the function that completes it.
func (l *lab) start(id block.VolumeID) func(context.Context) error {
	l.t.Helper()
	clone := block.Clone{Volume: id, Size: volumetest.Size, Generation: 1, ExtentGroups: []block.GroupIndex{0}}
	testkit.Check(l.t, l.source.copier.StartClone(clone))
	return l.source.copier.Finisher(id)
}

func TestCloneHasTheContentOfItsMoment(t *testing.T) {
	for _, reflink := range []bool{true, false} {
		l := newLab(t, reflink)
		testkit.Check(t, volumetest.Write(l.source, 8*grain, "d")) // in a region that only the completion takes
		finish := l.start(volumetest.B)
		testkit.Check(t, errors.Join(volumetest.Write(l.source, grain, "xyz"), finish(t.Context())))
		volumetest.Expect(t, l.open(volumetest.B), "abc     d")
		volumetest.Expect(t, l.source, "axyz    d")
	}
}

func TestFailedAttemptsLeaveNothing(t *testing.T) {
	for name, c := range map[string]struct {
		end  func(*lab)
		want error
	}{
		"aborted":    {func(l *lab) { l.source.copier.Abort(volumetest.B) }, block.ErrStale},
		"superseded": {func(l *lab) { testkit.Check(t, l.start(volumetest.C)(t.Context())) }, block.ErrStale},
		"refused during a write, which succeeds": {func(l *lab) {
			testkit.Check(t, l.images.Disk.Rules.Add("clone * * unsupported"))
			testkit.Check(t, volumetest.Write(l.source, 0, "x"))
		}, block.ErrUnsupported},
	} {
		l := newLab(t, true)
		finish := l.start(volumetest.B)
		if c.end(l); !errors.Is(finish(t.Context()), c.want) {
			t.Errorf("%s: got %v, want %v", name, finish(t.Context()), c.want)
		}
		for _, e := range testkit.Must(l.images.Disk.Volumes.ReadDir()) {
			if strings.Contains(e.Name, volumetest.B.String()) {
				t.Errorf("%s: %s is left", name, e.Name)
			}
		}
	}
}

func TestFillWritesOnlyWhatNoRelativeHas(t *testing.T) {
	for reflink, want := range map[bool]block.BlockSet{
		true:  block.BlocksBetween(2*grain, 3*grain),
		false: block.BlocksBetween(grain, 3*grain),
	} {
		i := newLab(t, reflink).create(volumetest.B)
		testkit.Check(t, volumetest.Write(i, 0, "aqqq"))
		f := &block.Fill{Length: 4 * grain, Data: volumetest.Blocks("abx ")}
		if written := testkit.Must(i.copier.Fill(f, []block.VolumeID{volumetest.A})); written != want {
			t.Errorf("reflink %t: the fill has written %x, want %x", reflink, written, want)
		}
		volumetest.Expect(t, i, "abx ")
	}
}

func TestFillsWaitOnlyForOverlappingFillsOfRelatives(t *testing.T) {
	for name, c := range map[string]struct {
		relative block.VolumeID
		off      int64
		waits    bool
	}{
		"overlapping": {volumetest.A, grain, true},
		"adjacent":    {volumetest.A, 2 * grain, false},
		"unrelated":   {volumetest.C, grain, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			var s sharing
			var locked atomic.Bool
			unlock := s.lock(volumetest.A, nil, 0, 2*grain)
			defer unlock()
			go func() {
				s.lock(volumetest.B, []block.VolumeID{c.relative}, c.off, grain)()
				locked.Store(true)
			}()
			if synctest.Wait(); locked.Load() == c.waits {
				t.Errorf("%s: the second fill waits: %t", name, !c.waits)
			}
		})
	}
}
