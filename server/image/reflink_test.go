package image

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// largeBlockDisk opens a memory disk that reflinks only whole blocks of the given size.
func largeBlockDisk(t *testing.T, blockSize, extentSize int64) *Disk {
	t.Helper()
	m, g := vfstest.NewMem(), block.Geometry{ExtentSize: extentSize}
	testkit.Check(t, m.MkdirAll("/disk"))
	testkit.Check(t, m.MkdirAll("/state"))
	_, err := Init(m, "/disk", labCluster, g)
	testkit.Check(t, err)
	return openDisk(t, vfstest.Inject(m, func(op vfstest.Op) error {
		if op.Kind == "clone" && op.Name != device.ProbeFile && (op.Offset%blockSize != 0 || op.Length%blockSize != 0) {
			return block.ErrInvalid
		}
		return nil
	}), func(c *Config) { c.Geometry = g })
}

func TestReflinksWithLargeBlocks(t *testing.T) {
	for _, blockSize := range []int64{8 << 10, 16 << 10, 64 << 10} {
		t.Run(fmt.Sprint(blockSize), func(t *testing.T) {
			cloneUnalignedRanges(t, largeBlockDisk(t, blockSize, extent)) // regions are smaller than blocks
			d := largeBlockDisk(t, blockSize, 8<<20)
			cloneUnalignedRanges(t, d)
			fillUnalignedRanges(t, d)
		})
	}
}

func TestReflinksOnXFSWithLargeBlocks(t *testing.T) {
	for _, mode := range []Mode{Buffered, Direct} {
		t.Run(mode.String(), func(t *testing.T) {
			m := mount(t, "xfs")
			testkit.Check(t, loopdisk.Release(m.file, m.point))
			testkit.Check(t, command("mkfs.xfs", "-q", "-f", "-b", "size=16384", m.file))
			if err := m.mount(); err != nil {
				t.Skipf("this kernel mounts no XFS with blocks larger than a page: %v", err)
			}
			c := m.config(mode)
			c.Geometry.ExtentSize = 8 << 20
			_, err := Init(vfs.OS{}, m.point, labCluster, c.Geometry)
			testkit.Check(t, err)
			d := m.open(c)
			defer d.Close()
			if !d.device.LargeBlocks {
				t.Error("the disk has not noticed the size of the blocks")
			}
			cloneUnalignedRanges(t, d)
			fillUnalignedRanges(t, d)
		})
	}
}

// cloneUnalignedRanges clones a volume whose end and whose extents' checksums are not aligned to
// the file system's blocks. Writes to the source follow the clone's point in time.
func cloneUnalignedRanges(t *testing.T, d *Disk) {
	t.Helper()
	const written = 128 << 10
	extentSize := d.identity.Geometry.ExtentSize
	size := 6*extentSize + written + 3*grain
	i, content := summedImage(t, d, volA, size), make([]byte, size)
	random := rand.NewChaCha8([32]byte{})
	write := func(off, length int64) []byte {
		p := make([]byte, length)
		_, _ = random.Read(p)
		testkit.Check(t, do(i, put(1, off, p)))
		return p
	}
	starts := []int64{0, extentSize - written, extentSize + grain, 2 * extentSize, 5*extentSize - written/2, size - written}
	for _, off := range starts {
		copy(content[off:], write(off, written))
	}
	testkit.Check(t, i.Sync())
	c := into(i, volB, 1)
	c.Size += 5 * grain
	testkit.Check(t, i.StartClone(c))
	write(extentSize+grain, grain)
	write(size-grain, grain)
	testkit.Check(t, i.FinishClone(t.Context(), volB))

	clone := getImage(t, d, volB)
	testkit.Check(t, clone.SetChecksums(true))
	if !bytes.Equal(get(t, clone, 0, int(size)), content) {
		t.Fatal("the clone differs from its source at the point in time")
	}
	for _, off := range starts { // the clone has the checksums
		tamper(t, clone, off, []byte{^content[off]})
		hasCondition(t, clone, off, block.Corrupt)
	}
}

// fillUnalignedRanges fills an image from a relative that differs in its second block. The blocks
// after that one must still be shared.
func fillUnalignedRanges(t *testing.T, d *Disk) {
	t.Helper()
	relative, i := newImage(t, d, volC, block.MaxFill), newImage(t, d, volD, block.MaxFill)
	p := make([]byte, block.MaxFill)
	_, _ = rand.NewChaCha8([32]byte{1}).Read(p)
	testkit.Check(t, do(relative, put(1, 0, p)))
	testkit.Check(t, relative.Sync())
	p[grain]++
	before := spaceUsed(t, d)
	_, err := i.Fill(fillOf(0, p), []block.VolumeID{volC})
	testkit.Check(t, err)
	testkit.Check(t, i.Sync())
	if !bytes.Equal(get(t, i, 0, len(p)), p) {
		t.Fatal("the filled image has wrong data")
	}
	if used := spaceUsed(t, d) - before; used > block.MaxFill/4 {
		t.Errorf("one different block takes %d KiB", used>>10)
	}
}
