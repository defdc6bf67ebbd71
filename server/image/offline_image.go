package image

import (
	"errors"
	"io"
	"sync"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// OfflineImage reads one image of an OfflineDisk. It caches one page pair of the index and one page
// of checksums, so it is fastest in ascending order. It is not safe for concurrent use.
type OfflineImage struct {
	Size     int64 // of the volume, as far as this replica knows
	Evidence block.Evidence
	// Changed is the last change of the files that it reads, in Unix nanoseconds; see vfs.Info.
	Changed int64
	// Doubt says why a server would refuse this logged snapshot, or is empty. Its blocks are then the
	// best that the disk has, and may be wrong whatever their condition.
	Doubt string

	index     index // only its file, geometry, layout and header are set
	img, sum  vfs.File
	dataEnd   int64             // of the whole blocks in head.img
	logged    *offlineLogged    // replaces img and sum
	witnesses func() *witnesses // searches at its first call

	group      int64 // of pages; -1: none
	pages      [groupSize]byte
	pageNumber int64 // of page; -1: none
	page       sumPage
}

// OfflineExtent is an extent's record.
type OfflineExtent struct {
	// End is the offset in the volume up to which the image has the extent. It is 0 if the extent is
	// not present, and short if head.img was truncated.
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
	case i.index.header.link.layer != 0:
		err = d.openLogged(i)
	default:
		err = i.openData(dir)
	}
	if err != nil {
		i.Close()
		return nil, err
	}
	i.Evidence = readEvidence(dir, d.Disk, i.index.header)
	return i, nil
}

// newImage returns an image whose blocks can be read once its files are open.
func (d *OfflineDisk) newImage() *OfflineImage {
	i := newOfflineImage(d.Geometry)
	i.witnesses = sync.OnceValue(func() *witnesses {
		c, err := d.openChain(i.index.header.link.chain)
		if err != nil || i.index.checkPairing(c.Chain) != nil {
			return nil
		}
		return findWitnesses(c.Chain, i.index.header, d.imageDir)
	})
	return i
}

func newOfflineImage(g block.Geometry) *OfflineImage {
	i := &OfflineImage{group: -1, pageNumber: -1, witnesses: func() *witnesses { return nil }}
	i.index.geometry, i.index.layout, i.index.noteReadError = g, newSumLayout(g), func(error) {}
	return i
}

func (i *OfflineImage) openIndex(dir vfs.Dir, id block.VolumeID) (err error) {
	x := &i.index
	if x.file, _, err = i.openFile(dir, indexFile); err != nil {
		return missingIsCorrupt(err)
	}
	if err := x.readHeader(id); err != nil {
		return err
	}
	i.Size = x.header.size
	return nil
}

func (i *OfflineImage) openData(dir vfs.Dir) (err error) {
	if i.img, i.dataEnd, err = i.openFile(dir, imageFile); err != nil {
		return missingIsCorrupt(err)
	}
	i.dataEnd = min(grid.Down(i.dataEnd), i.Size)
	if i.sum, _, err = i.openFile(dir, sumFile); errors.Is(err, block.ErrNotFound) || errors.Is(err, block.ErrIO) {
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
	if closeAll(i.index.file, i.img, i.sum); i.logged != nil {
		i.logged.base.image.Close()
	}
}

// Runs lists, in order, the extent groups with a record that is present, lost or damaged.
func (i *OfflineImage) Runs() (runs []block.RunIndex, err error) {
	const runsPerGroup = slotsPerPage / block.ExtentsPerRun
	limit := i.index.geometry.Runs(i.Size)
	for run := int64(0); run < limit; run++ {
		if run%runsPerGroup == 0 {
			at, err := i.index.file.SeekData(groupOffset(run / runsPerGroup))
			if errors.Is(err, io.EOF) {
				break
			}
			if err != nil {
				return nil, err
			}
			run = (at - headerSize) / groupSize * runsPerGroup
		}
		if run < limit && i.hasRun(block.RunIndex(run)) {
			runs = append(runs, block.RunIndex(run))
		}
	}
	return runs, nil
}

func (i *OfflineImage) hasRun(run block.RunIndex) bool {
	for e := run.First(); e < run.First()+block.ExtentsPerRun; e++ {
		if s, state := i.record(e); state == damaged || s.flags&(present|written) != 0 && s.flags&kept == 0 {
			return true
		}
	}
	return false
}

// Extent returns an extent's record. An unreadable record is not present.
func (i *OfflineImage) Extent(e block.ExtentIndex) OfflineExtent {
	s, _ := i.record(e)
	size := i.index.geometry.ExtentSize
	if s.flags&present == 0 || int64(e)*size >= i.dataEnd {
		return OfflineExtent{}
	}
	return OfflineExtent{
		End:     min((int64(e)+1)*size, i.dataEnd),
		Written: s.flags&written != 0, Arriving: s.flags&arriving != 0, Behind: s.behind,
	}
}

func (i *OfflineImage) record(e block.ExtentIndex) (slot, slotState) {
	if k := int64(e / slotsPerPage); k != i.group {
		i.group = k
		if err := i.index.read(i.pages[:], groupOffset(k)); err != nil {
			copy(i.pages[:], damagedPage)
			copy(i.pages[pageSize:], damagedPage)
		}
	}
	at := e % slotsPerPage * slotSize
	return decodeRecord(i.pages[at:], i.pages[pageSize+at:], e)
}
