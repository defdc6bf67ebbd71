package sim

import (
	"math/rand/v2"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/storagenode/adapt"
	"github.com/gabion-storage/gabion/server/vfs"
)

// A simulated volume holds little data. Disks therefore fill with ballast, which stands for the
// files of other programs: it takes space, and no move can free it.

// model is the hardware of a disk.
type model struct {
	capacity int64
	diskType string
	ballast  int64 // bytes that stay in use when no fault fills the disk

	noReflink bool
}

// diskCapacity is the default, and small enough for the store to ask the file system for every
// credit.
const diskCapacity = 512 << 20

func randomModel(r *rand.Rand) model {
	m := model{capacity: diskCapacity >> r.IntN(3), diskType: oneOf(r, "ssd", "ssd", "hdd")}
	m.ballast = m.capacity / 100 * oneOf[int64](r, 0, 0, 0, 20, 60)
	return m
}

// reserve is the space that the store sets aside when it opens the disk.
func (m model) reserve() int64 { return m.capacity / 50 }

// overfull is the free space of a disk that stays full when a repair frees some blocks.
const overfull = -64 * blockSize

// leave sets the disk's free space, in addition to the store's reserve.
func (d *disk) leave(free int64) {
	d.mem.SetCapacity(d.capacity)
	d.mem.SetCapacity(d.capacity - d.space().Available + d.reserve() + free)
	d.host.tracef("disk %d: %d bytes are left", d.n, free)
}

// crowd fills a disk above its high-water mark. It still takes writes.
func (d *disk) crowd() { d.leave(d.capacity / 20) }

func (d *disk) roomAgain() { d.mem.SetCapacity(d.capacity - d.ballast) }

func (d *disk) space() vfs.Space {
	dir, err := d.mem.OpenDir(diskPath)
	if err != nil {
		d.host.failf("disk %d: %v", d.n, err)
	}
	defer dir.Close()
	sp, err := dir.Space()
	if err != nil {
		d.host.failf("disk %d: %v", d.n, err)
	}
	return sp
}

// report describes an open disk. It measures the space itself, because the store's loops do not run.
func (d *disk) report() *metapb.Disk {
	r := d.store.Reports()[0]
	out := &metapb.Disk{
		Id: r.ID.String(), Path: r.Path, State: metapb.Disk_FAILED, Reflink: r.Reflink, Incarnation: adapt.IncarnationTo(r.Incarnation),
		ReportedType: d.diskType,
	}
	if r.Online {
		out.Capacity, out.Available = d.capacity-d.reserve(), max(0, d.space().Available-d.reserve())
		if out.State = metapb.Disk_ONLINE; out.Available < out.Capacity/100 {
			out.State = metapb.Disk_FULL
		}
	}
	return out
}

// allocated returns the bytes that a volume's image takes on the disk, including shared blocks.
func (d *disk) allocated(id block.VolumeID) int64 {
	dir, err := d.mem.OpenDir(diskPath + "/volumes/" + id.String())
	if err != nil {
		return 0
	}
	defer dir.Close()
	info, _ := dir.Stat("head.img") // a missing image takes no space
	return info.Allocated
}
