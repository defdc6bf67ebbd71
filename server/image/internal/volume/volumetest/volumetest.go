// Package volumetest gives the tests of an image's upper layers a catalog, and handles of new images.
package volumetest

import (
	"bytes"
	"errors"
	"maps"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/device/devicetest"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
	"github.com/gabion-storage/gabion/server/vfs"
)

// The volumes of the tests.
var (
	A = block.VolumeID{UUID: block.UUID{0xa}}
	B = block.VolumeID{UUID: block.UUID{0xb}}
	C = block.VolumeID{UUID: block.UUID{0xc}}
)

// Size is the size of every volume, in bytes: one extent group.
const Size = block.ExtentsPerGroup * devicetest.Extent

// Catalog is a volume.Catalog that opens and closes no image. It is not safe for concurrent use.
type Catalog struct {
	Disk    *devicetest.Disk
	entries map[block.VolumeID]*volume.Entry
}

// New returns an empty catalog of a disk.
func New(d *devicetest.Disk) *Catalog {
	return &Catalog{Disk: d, entries: map[block.VolumeID]*volume.Entry{}}
}

// Create durably writes the index and the data file of an empty image.
func (c *Catalog) Create(id block.VolumeID, place index.Link) error {
	dir := c.Disk.ImageDir(id.String())
	defer dir.Close()
	h := index.Header{ExtentSize: devicetest.Extent, Volume: id, Size: Size, Link: place}
	err := device.WriteNew(dir, index.FileName, func(f vfs.File) error { return index.WriteNewHeader(f, h) })
	if err == nil && place.Layer == 0 {
		err = device.WriteNew(dir, datafile.FileName, func(f vfs.File) error { return f.Truncate(Size) })
	}
	return errors.Join(err, dir.Sync())
}

// Open opens the handle of an existing image, and returns it with the image's directory.
func (c *Catalog) Open(id block.VolumeID) (*volume.Handle, vfs.Dir) {
	dir := c.Disk.ImageDir(id.String())
	c.EntryFor(id).Exists.Store(true)
	return testkit.Must(volume.Open(c.Disk.Device, c, id, id.String(), dir)), dir
}

// Allocate seals an image whose hooks are registered at generation 1, and allocates its extents.
func Allocate(v *volume.Handle) error {
	return errors.Join(v.Index.Seal(1, 0, func() {}), v.Index.Allocate(1, []block.GroupIndex{0}))
}

// Blocks returns a block of each letter. A space stands for zeros.
func Blocks(letters string) (p []byte) {
	for _, b := range []byte(strings.ReplaceAll(letters, " ", "\x00")) {
		p = append(p, bytes.Repeat([]byte{b}, grid.Grain)...)
	}
	return p
}

// Content is what Write and Expect need of an image.
type Content interface {
	Reserve(w *block.IO) error
	Execute(t block.Transfer) (accepted bool, err error)
}

// Write writes Blocks at off, as a replica does.
func Write(c Content, off int64, letters string) error {
	p := Blocks(letters)
	w := &block.IO{Op: block.OpWrite, Sequence: 1, Offset: off, Length: int64(len(p)), Data: p}
	if err := c.Reserve(w); err != nil {
		return err
	}
	_, err := c.Execute(block.Transfer{IO: w})
	return err
}

// Expect fails the test unless an image starts with Blocks.
func Expect(t testing.TB, c Content, letters string) {
	t.Helper()
	p := make([]byte, len(letters)*grid.Grain)
	_, err := c.Execute(block.Transfer{IO: &block.IO{Op: block.OpRead, Length: int64(len(p)), Data: p}})
	testkit.Check(t, err)
	for n, got := range slices.Collect(slices.Chunk(p, grid.Grain)) {
		if !bytes.Equal(got, Blocks(letters[n:n+1])) {
			t.Fatalf("block %d of %q starts with %q", n, letters, got[0])
		}
	}
}

// EntryFor implements volume.Catalog, like the next four methods.
func (c *Catalog) EntryFor(id block.VolumeID) *volume.Entry {
	if c.entries[id] == nil {
		c.entries[id] = c.NewRetired(id, "")
	}
	return c.entries[id]
}

func (c *Catalog) Existing(id block.VolumeID) *volume.Entry {
	if e := c.EntryFor(id); e.Exists.Load() {
		return e
	}
	return nil
}

func (c *Catalog) ListImages() []block.VolumeID {
	ids := slices.SortedFunc(maps.Keys(c.entries), volume.CompareVolumes)
	return slices.DeleteFunc(ids, func(id block.VolumeID) bool { return c.Existing(id) == nil })
}

func (c *Catalog) NewRetired(source block.VolumeID, dir string) *volume.Entry {
	return &volume.Entry{ID: source, Dir: dir, Owner: Idle{}, SpaceWatcher: Idle{}}
}

func (c *Catalog) NoteLosses(id block.VolumeID, damage chain.Damage) {
	c.EntryFor(id).Losses.Add(damage)
}

// Idle is an owner, a space watcher and a write upkeep that has nothing to do.
type Idle struct{}

func (Idle) EnsureOpen() error                                { return nil }
func (Idle) WhileClosed(_ bool, do func() error) error        { return do() }
func (Idle) Examine(grid.Range)                               {}
func (Idle) ExamineAll()                                      {}
func (Idle) ExamineShared(_ grid.Range, count *atomic.Uint64) { count.Add(1) }
func (Idle) Count(*block.IO)                                  {}
func (Idle) Due(*block.IO) bool                               { return false }
func (Idle) BeforeTransfer(*block.IO)                         {}
func (Idle) Rest(bool) error                                  { return nil }
