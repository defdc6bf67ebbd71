package image

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

const xfsVolume = 16 * pieceSize

// snapshottedOnXFS returns a full volume that shares all its blocks with volB.
func snapshottedOnXFS(t *testing.T, mode Mode) (*mounted, *Image) {
	t.Helper()
	m := mount(t, "xfs")
	_, err := Init(vfs.OS{}, m.point, labCluster, labConfig().Geometry)
	testkit.Check(t, err)
	d := m.open(m.config(mode))
	t.Cleanup(func() { _ = d.Close() })
	i := newImage(t, d, volA, xfsVolume)
	testkit.Check(t, i.Allocate(1, allGroups(i)[1:]))
	testkit.Check(t, do(i, put(1, 0, fill(1, xfsVolume))))
	testkit.Check(t, i.StartClone(into(i, volB, 1)))
	testkit.Check(t, i.FinishClone(t.Context(), volB))
	return m, i
}

// overwrite writes blocks from four goroutines that sync often, and checks the volume and volB.
func overwrite(t *testing.T, i *Image, blocks []int) {
	t.Helper()
	const writers = 4
	content := fill(1, xfsVolume)
	var wg sync.WaitGroup
	for first := range writers {
		wg.Go(func() {
			buf := vfs.AlignedBuffer(grain)
			for n := first; n < len(blocks); n += writers {
				copy(buf, fill(byte(2+n%200), grain))
				copy(content[blocks[n]*grain:], buf)
				err := writeFastest(i, put(2, int64(blocks[n])*grain, buf))
				if err == nil && n%3 == 0 {
					err = i.Sync()
				}
				if err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	wg.Wait()
	testkit.Check(t, i.Sync())
	if !bytes.Equal(get(t, i, 0, xfsVolume), content) {
		t.Error("the volume differs")
	}
	isAll(t, get(t, getImage(t, i.disk, volB), 0, xfsVolume), 1)
}

func TestDenseWritesOnXFSLeaveFewFragments(t *testing.T) {
	for _, mode := range []Mode{Buffered, Direct} {
		t.Run(mode.String(), func(t *testing.T) {
			m, i := snapshottedOnXFS(t, mode)
			const blocks = xfsVolume / grain
			overwrite(t, i, rand.New(rand.NewPCG(1, 1)).Perm(blocks)[:blocks/2])
			extents := make([]vfs.Extent, blocks)
			n, err := i.source().Data.Raw.Extents(extents, 0)
			testkit.Check(t, err)
			t.Logf("%d fragments", n)
			if plain := blocks / 2; n > plain/4 {
				t.Errorf("%d fragments; plain copy-on-write leaves about %d", n, plain)
			}
			if mode == Direct {
				cached, err := exec.Command("fincore", "-nbo", "RES", filepath.Join(m.point, device.VolumesDir, volA.String(), datafile.FileName)).Output()
				if err != nil {
					testkit.Unavailable(t, err.Error())
				}
				// The kernel keeps a page that another thread still refers to, as one may on a busy machine.
				if got, err := strconv.Atoi(strings.TrimSpace(string(cached))); err != nil || got > pieceSize {
					t.Errorf("%d bytes remain in the page cache: %v", got, err)
				}
			}
		})
	}
}

// Copying the many fragments of an aged piece would take as long as hundreds of writes.
func TestAgedPieceOnXFSIsNotCopied(t *testing.T) {
	_, i := snapshottedOnXFS(t, Direct)
	buf := aligned(fill(2, grain))
	scatter := func(first, count int64) {
		for n := range count {
			testkit.Check(t, writeFastest(i, put(2, (first+4*n)*grain, buf)))
		}
	}
	for n := range int64(maxFragments) { // uncounted, as if the writes were slow
		testkit.Check(t, i.source().Data.WriteData(buf, 4*n*grain))
	}
	testkit.Check(t, errors.Join(i.StartClone(into(i, volC, 1)), i.FinishClone(t.Context(), volC)))
	scatter(2, 2*writesPerCopy)
	set, err := chain.SharedIn(i.source().Data.Raw, grid.Range{End: pieceSize})
	if shared := set.Size() / grain; err != nil || shared != pieceSize/grain-2*writesPerCopy {
		t.Errorf("%d blocks are still shared: %v", shared, err)
	}
}

func TestSparseWritesOnXFSTakeOneBlockEach(t *testing.T) {
	for _, mode := range []Mode{Buffered, Direct} {
		t.Run(mode.String(), func(t *testing.T) {
			_, i := snapshottedOnXFS(t, mode)
			var blocks []int
			for n := 0; n < xfsVolume/grain; n += 86 { // three in each piece
				blocks = append(blocks, n)
			}
			used := spaceUsed(t, i.disk)
			overwrite(t, i, blocks)
			if got, written := spaceUsed(t, i.disk)-used, int64(len(blocks))*block.LockGrain; got > written*5/4 {
				t.Errorf("%d bytes of writes took %d bytes", written, got)
			}
		})
	}
}

func TestTrackedWritesDoNotAllocate(t *testing.T) {
	_, i := snapshottedOnXFS(t, Buffered)
	w := put(2, 0, fill(2, grain))
	testkit.Check(t, do(i, w))
	if n := testing.AllocsPerRun(100, func() { testkit.Check(t, do(i, w)) }); n != 0 {
		t.Errorf("%v allocations per write", n)
	}
}

// The write-back of a copy also carries unflushed writes, so its failure must reach the next Sync.
func TestWriteBackFailsDuringAnUnshare(t *testing.T) {
	m, stuffing := mountOverTmpfs(t)
	d := m.open(m.config(Buffered))
	i := newImage(t, d, volA, pieceSize)
	testkit.Check(t, do(i, put(1, 0, fill(1, pieceSize))))
	testkit.Check(t, i.StartClone(into(i, volB, 1)))
	testkit.Check(t, i.FinishClone(t.Context(), volB))
	testkit.Check(t, do(i, put(2, 0, fill(2, grain))))

	_ = command("dd", "if=/dev/zero", "of="+stuffing, "bs=64k", "status=none")
	err := i.source().Data.Raw.Unshare(0, pieceSize)
	testkit.Check(t, os.Remove(stuffing))
	if errors.Is(err, block.ErrUnsupported) {
		testkit.Unavailable(t, errors.Join(err, d.Close()).Error())
	}
	want(t, i.Sync(), block.ErrIO)
	_ = d.Close()

	d = m.open(m.config(Buffered))
	defer d.Close()
	isAll(t, get(t, getImage(t, d, volA), grain, pieceSize-grain), 1)
}
