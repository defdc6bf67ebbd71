package image

import (
	"errors"
	"fmt"
	"testing"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

func TestFreeingOnADiskThatAnotherProgramHasFilled(t *testing.T) {
	for _, kind := range []string{"xfs", "ext4"} {
		for _, c := range []struct {
			mode                 Mode
			preallocated, cloned bool
		}{{Direct, false, false}, {Direct, true, true}, {Buffered, false, true}, {Buffered, true, false}} {
			t.Run(fmt.Sprintf("%s/%+v", kind, c), func(t *testing.T) {
				t.Parallel()
				const size = 16 << 20
				m := mount(t, kind)
				config := m.config(c.mode)
				config.Reserve, config.Geometry.ExtentSize = 6<<20, block.DefaultExtentSize
				k := realKin(t, m, config, size)
				if c.preallocated {
					desc := preallocatedDescription(volA)
					desc.Version++
					testkit.Check(t, k.image(volA).SetDescription(desc))
				}
				k.write(volA, 0, size)
				if k.snapshot(volB); c.cloned {
					testkit.Check(t, k.start(volB, volC)())
				}
				m.stuff()
				before := k.disk.device.Space.Free()
				k.trimScattered(400)
				k.trim(volA, 512, size-1024)
				if taken := before - k.disk.device.Space.Free(); taken > trimAllowance(size) {
					t.Errorf("the trims have taken %d bytes", taken)
				}
				if k.check(volA, volB); c.cloned {
					k.check(volC)
					deleteImage(t, k.disk, volC)
				} else {
					k.revert(volB)
					k.check(volA, volB)
				}
				k.deleteAndTidy(volB)
				k.check(volA)
			})
		}
	}
}

// trimScattered trims or zeroes some short ranges of volA concurrently.
func (k *kin) trimScattered(count int64) {
	var trims errgroup.Group
	trims.SetLimit(16)
	a := k.image(volA)
	for n := range count {
		w := erase([]block.Op{block.OpTrim, block.OpZero}[n%2], false, 4*n*grain, (1+n%3)*grain)
		clear(k.content[volA][w.Offset:][:w.Length])
		trims.Go(func() error { return do(a, w) })
	}
	testkit.Check(k.t, trims.Wait())
	k.check(volA)
}

func TestTrimOfAPreallocatedImageReleasesOnlyWhatOthersNeed(t *testing.T) {
	const size, needed = 8 << 20, 2 << 20
	eachThickLab(t, size, func(t *testing.T, l *thickLab) {
		l.finish()
		testkit.Check(t, do(l.image, put(1, 0, fill(1, needed+pieceSize))))
		snapshot := takeLogged(t, l.image, volB)
		testkit.Check(t, do(l.image, put(1, needed, fill(2, pieceSize))))
		neighbour := l.exhaust()
		l.erase(block.OpTrim, false, 0, size)
		for l.step() {
		}
		holes := testkit.Must(l.image.source().Data.MapSpace(grid.Range{End: size})).Holes
		if reserved := l.disk.Preallocation(volA).Reserved; holes.Size() != needed || reserved != size-needed {
			t.Errorf("the image has the holes %v, and reports %d reserved bytes", holes, reserved)
		}
		isAll(t, get(t, snapshot, 0, needed+pieceSize), 1)
		testkit.Check(t, neighbour.Truncate(0))
		l.finish()
	})
}

func TestTrimsOfAPreallocatedImageCopyNothingThatACloneShares(t *testing.T) {
	const size = 8 << 20
	l := newThickLab(t, "xfs", Direct, size)
	l.finish()
	testkit.Check(t, do(l.image, put(1, 0, fill(1, size))))
	snapshotOf(t, l.image)
	l.written.Store(0)
	for off := int64(0); off < size; off += pieceSize {
		l.erase(block.OpTrim, false, off, grain)
	}
	if l.erase(block.OpTrim, false, 0, size); l.written.Load() > 0 {
		t.Errorf("the trims have written %d bytes", l.written.Load())
	}
	hasContent(t, l.disk, volA, l.content)
}

func TestTrimOnAFullDiskSurvivesAFaultAtEveryOperation(t *testing.T) {
	t.Parallel()
	for noReflink, slack := range map[bool]int64{false: dataSize, true: 0} {
		sweepFaults(t, backgroundTask{
			noReflink: noReflink,
			slack:     slack, // a refused reflink becomes a copy
			prepare: func(l *faultLab) {
				l.snapshotted()
				testkit.Check(l.t, l.start(volB, volC)())
				l.leaveOfReserve(kinReserve - device.BallastSize)
				clear(l.content[volA])
			},
			run: withImage(volA, func(_ *faultLab, i *Image) error {
				return errors.Join(do(i, erase(block.OpTrim, false, 0, faultSize)), i.Sync())
			}),
			done: func(l *faultLab) bool { return l.hasContent(volA) },
		})
	}
}
