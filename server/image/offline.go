package image

import (
	"errors"
	"fmt"
	"strings"
	"sync"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
	"github.com/gabion-storage/gabion/server/vfs"
)

// OfflineDisk reads a disk that no server uses. Unlike Disk, it never writes, syncs or repairs, so
// it works on a read-only mount.
type OfflineDisk struct {
	Identity
	dir   vfs.Dir // holds the lock
	cache *chain.Cache

	mu     sync.Mutex
	chains map[index.ChainID]offlineChain // those opened so far; each serves all its snapshots
}

// OpenOffline takes a disk's lock, which keeps servers out until Close. ErrInUse: another process
// has it. ErrFormat, ErrNotFound, ErrCorrupt as Probe.
func OpenOffline(fs vfs.FS, path string) (*OfflineDisk, error) {
	dir, err := fs.OpenDir(path)
	if err != nil {
		return nil, fmt.Errorf("disk %s: %w", path, err)
	}
	id, _, err := readIdentity(dir, path)
	if err == nil {
		if err = dir.Lock(); err != nil {
			err = fmt.Errorf("disk %s: %w", path, err)
		}
	}
	if err != nil {
		_ = dir.Close()
		return nil, err
	}
	return &OfflineDisk{Identity: id, dir: dir, cache: chain.NewCache(), chains: map[index.ChainID]offlineChain{}}, nil
}

// Close releases the lock. The disk's images must be closed first.
func (d *OfflineDisk) Close() error {
	for _, c := range d.chains {
		c.Close()
	}
	return d.dir.Close()
}

// Images lists the volumes that have an image here, sorted. It omits unfinished images.
func (d *OfflineDisk) Images() ([]block.VolumeID, error) {
	return d.volumesIn(device.VolumesDir, func(name string) string { return name })
}

// Quarantined lists the volume of each quarantined image, sorted.
func (d *OfflineDisk) Quarantined() ([]block.VolumeID, error) {
	ids, err := d.volumesIn(device.QuarantineDir, func(name string) string {
		id, _, _ := strings.Cut(name, ".")
		return id
	})
	return ids, device.Unless(err, block.ErrNotFound)
}

func (d *OfflineDisk) volumesIn(name string, idOf func(entry string) string) (ids []block.VolumeID, err error) {
	dir, err := d.dir.OpenDir(name)
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	entries, err := dir.ReadDir()
	for _, e := range entries {
		if id, err := block.ParseUUID(idOf(e.Name)); err == nil && e.Dir {
			ids = append(ids, block.VolumeID{UUID: id})
		}
	}
	return ids, err
}

func (d *OfflineDisk) imageDir(id block.VolumeID) (vfs.Dir, error) {
	return d.openDir(device.VolumesDir, id.String())
}

func (d *OfflineDisk) openDir(parent, name string) (vfs.Dir, error) {
	dir, err := d.dir.OpenDir(parent)
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	return dir.OpenDir(name)
}

// Describe reads an image's volume.json, even if its other files are damaged.
func (d *OfflineDisk) Describe(id block.VolumeID) (Description, error) {
	dir, err := d.imageDir(id)
	if err != nil {
		return Description{}, err
	}
	defer dir.Close()
	desc, err := volume.ReadDescription(dir)
	if err == nil && desc.ID != id {
		err = fmt.Errorf("%w: it describes volume %s", block.ErrCorrupt, desc.ID)
	}
	if err != nil {
		return Description{}, fmt.Errorf("%s: %w", volume.DescriptionFile, err)
	}
	return desc, nil
}

// OfflineImage reads one image of an OfflineDisk. It caches one page pair of the index and one page
// of checksums, so it is fastest in ascending order. It is not safe for concurrent use.
type OfflineImage struct {
	Size     int64 // of the volume, as far as this replica knows
	Evidence block.Evidence
	// Changed is the last change of the files that it reads, in Unix nanoseconds; see vfs.Info.
	Changed int64
	// Doubt says why a server would refuse this logged snapshot, or is empty. Its blocks are then
	// the best that the disk has, and may be wrong whatever their condition.
	Doubt string

	content   offlineContent
	index     *index.Reader
	layout    index.PageLayout
	img, sum  vfs.File
	dataEnd   int64                  // of the whole blocks in head.img
	witnesses func() index.Witnesses // searches at its first call

	pageNumber int64 // of page; -1: none
	page       sums.StoredPage
}

// offlineContent reads the blocks of an OfflineImage, from its own files or from its chain.
type offlineContent interface {
	read(b chain.Blocks)
	isHole(r grid.Range) bool
	close()
}

// OfflineExtent is an extent's record.
type OfflineExtent struct {
	// End is the offset in the volume up to which the image has the extent. It is 0 if the extent
	// is not present, and short if head.img was truncated.
	End      int64
	Written  bool   // it may hold data
	Arriving bool   // it is migrating here, and may be incomplete
	Behind   uint64 // the regions that may differ from other replicas
}

// Image opens a volume's image. ErrCorrupt, ErrFormat as Disk.Image, except for a Doubt.
func (d *OfflineDisk) Image(id block.VolumeID) (*OfflineImage, error) {
	dir, err := d.imageDir(id)
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	i := d.newImage()
	switch err = i.openIndex(dir, id); {
	case err != nil:
	case i.index.Header().Link.Layer != 0:
		err = d.openLogged(i)
	default:
		err = i.openData(dir)
	}
	if err != nil {
		i.Close()
		return nil, err
	}
	i.Evidence = volume.ReadEvidence(dir, d.Disk, i.index.Header())
	return i, nil
}

// newImage returns an image whose blocks can be read once its files are open.
func (d *OfflineDisk) newImage() *OfflineImage {
	i := &OfflineImage{index: index.NewReader(d.Geometry), layout: index.NewPageLayout(d.Geometry), pageNumber: -1}
	i.content = offlineFiles{i}
	i.witnesses = sync.OnceValue(func() index.Witnesses {
		c, err := d.openChain(i.index.Header().Link.Chain)
		if err != nil || i.index.CheckPairing(c.Progress(), c.BaseRevision()) != nil {
			return nil
		}
		return snapshot.FindWitnesses(c.Chain, i.index.Header(), d.imageDir)
	})
	return i
}

func (i *OfflineImage) openIndex(dir vfs.Dir, id block.VolumeID) error {
	f, _, err := i.openFile(dir, index.FileName)
	if err != nil {
		return device.MissingIsCorrupt(err)
	}
	err = i.index.Open(f, id)
	i.Size = i.index.Header().Size
	return err
}

func (i *OfflineImage) openData(dir vfs.Dir) (err error) {
	if i.img, i.dataEnd, err = i.openFile(dir, datafile.FileName); err != nil {
		return device.MissingIsCorrupt(err)
	}
	i.dataEnd = min(grid.Down(i.dataEnd), i.Size)
	if i.sum, _, err = i.openFile(dir, sums.FileName); errors.Is(err, block.ErrNotFound) || errors.Is(err, block.ErrIO) {
		return nil // its pages count as damaged
	}
	return err
}

func (i *OfflineImage) openFile(dir vfs.Dir, name string) (_ vfs.File, size int64, err error) {
	info, err := dir.Stat(name)
	if err != nil {
		return nil, 0, err
	}
	i.Changed = max(i.Changed, info.Changed)
	f, err := dir.Open(name, vfs.ReadOnly)
	return f, info.Size, err
}

// Close closes the files.
func (i *OfflineImage) Close() {
	i.index.Close()
	i.content.close()
}

// ExtentGroups lists, in order, the extent groups with a record that is present, lost or damaged.
func (i *OfflineImage) ExtentGroups() (groups []block.GroupIndex, err error) {
	return i.index.ExtentGroups()
}

// Extent returns an extent's record. An unreadable record is not present.
func (i *OfflineImage) Extent(e block.ExtentIndex) OfflineExtent {
	s := i.index.Record(e)
	size := i.layout.ExtentSize
	if s.Flags&index.Present == 0 || int64(e)*size >= i.dataEnd {
		return OfflineExtent{}
	}
	return OfflineExtent{
		End:     min((int64(e)+1)*size, i.dataEnd),
		Written: s.Flags&index.Written != 0, Arriving: s.Flags&index.Arriving != 0, Behind: s.Behind,
	}
}

// ReadBlocks fills p with the whole blocks at off, which must lie within present extents, and
// describes each in found, without a hash. It classifies them as a server would after opening the
// image. A block that the device cannot read is Unreadable, and zeros in p.
func (i *OfflineImage) ReadBlocks(p []byte, off int64, found []block.Inspected) {
	i.content.read(chain.Blocks{Off: off, Data: p, Found: found[:len(p)/grid.Grain]})
}

// offlineFiles is the content of a plain image on an OfflineDisk.
type offlineFiles struct{ image *OfflineImage }

func (f offlineFiles) read(b chain.Blocks) {
	f.image.readUnchecked(b)
	for n := range b.Found {
		f.image.entry(b.Off + int64(n)*grid.Grain).Describe(&b.Found[n])
	}
}

func (f offlineFiles) isHole(r grid.Range) bool {
	return f.image.lacksData(r.Off, r.Len()) && f.image.expectsZeros(r.Off, r.Len())
}

func (f offlineFiles) close() { device.CloseAll(f.image.img, f.image.sum) }

// readUnchecked reads head.img. Any error makes only the blocks Unreadable at which it recurs.
func (i *OfflineImage) readUnchecked(b chain.Blocks) {
	_, failed := i.img.ReadAt(b.Data, b.Off)
	for r := range b.Range().Split(grid.Grain) {
		data, found := b.At(r.Off)
		if failed != nil {
			if _, err := i.img.ReadAt(data, r.Off); err != nil {
				b.Part(r).Clear(block.Unreadable)
				continue
			}
		}
		*found = block.Inspected{Condition: block.Unchecked, Sum: sums.BlockSum(data)}
	}
}

// IsHole reports whether a range of whole blocks has no data, and its checksums expect none.
func (i *OfflineImage) IsHole(off, length int64) bool {
	return i.content.isHole(grid.WholeBlocks(off, length))
}

func (i *OfflineImage) lacksData(off, length int64) bool {
	hole, _ := datafile.IsHole(i.img, off, length) // after an error, the read decides
	return hole
}

func (i *OfflineImage) expectsZeros(off, length int64) bool {
	for at := off; at < off+length; at += grid.Grain {
		if i.entry(at).Condition(0).Bad() {
			return false
		}
	}
	return true
}

// entry returns the checksum of the block at off.
func (i *OfflineImage) entry(off int64) sums.Entry {
	l := i.layout
	if number := l.Page(off); number != i.pageNumber {
		i.pageNumber = number
		i.loadPage(number)
	}
	return i.page.Get(int(off % l.ExtentSize % index.PageSpan / grid.Grain))
}

// loadPage is the counterpart of the loading in packages index and sums.
func (i *OfflineImage) loadPage(number int64) {
	l := i.layout
	s := i.index.Record(l.ExtentOf(number))
	if s.Paged&l.Bit(number) != 0 {
		if i.sum == nil || device.ReadUpTo(i.sum, i.page[:], number*index.PageSize) != nil {
			clear(i.page[:])
		}
		lost := sums.Destroyed
		if s.Stale&l.PageRegions(number) != 0 {
			lost = sums.Interrupted
		}
		i.page.Salvage(number, lost)
	} else {
		i.page.Reset(sums.BlankState(s.Legacy()))
	}
	if regions := s.Stale & s.Behind; regions != 0 {
		i.page.Distrust(l, number, regions, i.witnesses())
	}
}
