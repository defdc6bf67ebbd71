package image

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// sumsLab is volA with checksums, on a memory disk with the smallest cache.
type sumsLab struct {
	*Image
	t      *testing.T
	mem    *vfstest.Mem
	rules  vfstest.Rules
	config Config
}

func newSumsLab(t *testing.T, extentSize int64) *sumsLab {
	t.Helper()
	l := &sumsLab{t: t, mem: vfstest.NewMem(), config: labConfig()}
	l.config.Geometry.ExtentSize, l.config.Cache = extentSize, NewCacheBudget(1)
	testkit.Check(t, l.mem.MkdirAll("/disk"))
	testkit.Check(t, l.mem.MkdirAll("/state"))
	_, err := Init(l.mem, "/disk", labCluster, l.config.Geometry)
	testkit.Check(t, err)
	l.Image = summedImage(t, l.open(), volA, block.ExtentsPerGroup*extentSize)
	return l
}

func (l *sumsLab) open() *Disk {
	return openDisk(l.t, vfstest.Inject(l.mem, l.rules.Hook), func(c *Config) { *c = l.config })
}

// crash cuts the power, and opens the image again.
func (l *sumsLab) crash(seed uint64) {
	l.t.Helper()
	l.mem = l.mem.Crash(seed)
	l.rules.Clear()
	l.Image = getImage(l.t, l.open(), volA)
	testkit.Check(l.t, l.SetChecksums(true))
}

// dir opens the image's directory.
func (l *sumsLab) dir() vfs.Dir {
	dir, err := l.mem.OpenDir("/disk/volumes/" + volA.String())
	testkit.Check(l.t, err)
	return dir
}

// summedImage creates an image with checksums, and allocates all its extents.
func summedImage(t *testing.T, d *Disk, id block.VolumeID, size int64) *Image {
	t.Helper()
	i, err := d.CreateImage(Description{ID: id, Name: "vol", Size: size})
	testkit.Check(t, err)
	testkit.Check(t, i.Seal(1, 0))
	testkit.Check(t, i.SetChecksums(true))
	testkit.Check(t, i.Allocate(1, allGroups(i)))
	return i
}

// age runs the checkpoints after which no region is stale.
func age(t *testing.T, i *Image) {
	t.Helper()
	testkit.Check(t, i.Checkpoint())
	testkit.Check(t, i.Checkpoint())
	if stale := i.stale(); len(stale) > 0 {
		t.Fatalf("still stale: %x", stale)
	}
}

// tamper changes head.img behind the image's back.
func tamper(t *testing.T, i *Image, off int64, p []byte) {
	t.Helper()
	testkit.Check(t, i.source().Data.WriteData(p, off))
	testkit.Check(t, i.source().Data.Raw.Sync())
}

func inspected(t *testing.T, i *Image, off int64) block.Inspected {
	t.Helper()
	var found [1]block.Inspected
	testkit.Check(t, i.Fetch(block.Inspection{Offset: off, Length: grain}, found[:], nil))
	return found[0]
}

// hasCondition checks a block's condition, and that reads agree with it.
func hasCondition(t *testing.T, i *Image, off int64, expected block.Condition) {
	t.Helper()
	if found := inspected(t, i, off).Condition; found != expected {
		t.Fatalf("the block at %d has condition %d, want %d", off, found, expected)
	}
	p := make([]byte, grain)
	if expected.Readable() {
		testkit.Check(t, i.ReadAt(p, off))
		return
	}
	want(t, i.ReadAt(p, off), block.ErrCorrupt)
	want(t, i.ReadAt(p[:512], off+1024), block.ErrCorrupt)
	if done, err := i.readCached(p, off); done || err != nil {
		t.Fatalf("cached read of the block at %d: %v, %v", off, done, err)
	}
}

func verdict(i *Image, kind block.VerdictKind, off int64, sum uint32) error {
	return i.Resolve([]block.Verdict{{Kind: kind, Offset: off, Sum: sum}})
}
