package image

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/fault"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/server/image/internal/copying"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/plain"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Mode is how a disk's images are read and written.
type Mode uint8

const (
	Auto     Mode = iota // selects Buffered, so that the page cache serves hot data
	Direct               // O_DIRECT: volume data bypasses the host's page cache
	Buffered             // through the page cache
)

// String is the mode's name in flags and logs.
func (m Mode) String() string { return [...]string{"auto", "direct", "buffered"}[m] }

// Config configures Open.
type Config struct {
	Path     string          // the disk's directory
	Cluster  block.ClusterID // must match the disk's cluster
	Geometry block.Geometry  // must match the disk's geometry
	Mode     Mode
	Reserve  int64 // bytes of the file system that volumes never use, ≥ 0
	// InstanceFile is a path in the server's state directory, one per disk. If it is empty, every
	// open is a new instance.
	InstanceFile string
	// Ended means that this process saw the last instance fail. Open then starts a new instance
	// regardless of the instance file.
	Ended   bool
	Boot    block.UUID // the kernel's boot id
	Process block.UUID // generated when this process starts
	Log     *slog.Logger
	Fault   *fault.Set   // nil: none
	Cache   *CacheBudget // memory for checksums; nil: DefaultChecksumCache for this disk alone
	Hooks   *Hooks       // nil: none; a pointer, so that Config stays comparable

	Epoch block.MetadataEpoch // the server's; Open records it, and refuses a disk of a later one
}

// Counters are totals since Open.
type Counters struct {
	Syncs        uint64 // of image files
	RecordSyncs  uint64 // of index files
	ReadErrors   uint64
	TrimsWritten uint64 // trims that wrote zeros because the file system cannot make holes
	Defragmented uint64 // bytes that Defragment has made contiguous
}

// Disk is one open instance of a disk. It is safe for concurrent use. When an I/O error fails the
// instance, Failed is closed and all operations return ErrIO. The owner then closes and reopens the
// disk, which starts a new incarnation.
type Disk struct {
	device   *device.Device
	fs       vfs.FS
	path     string
	identity Identity
	raw      []byte       // gabion.json as it was read
	where    vfs.Identity // of the disk's directory
	inode    uint64       // of gabion.json
	mode     Mode
	maxFile  int64 // see MaxFileSize
	boot     block.UUID
	process  block.UUID

	foundDamage  func() // never nil, like the next field
	unshareBelow func(block.VolumeID) float64

	cache     *sums.Cache
	histories *snapshot.Histories
	plain     plain.Shared
	copies    copying.Shared

	mu      sync.Mutex
	holders map[block.VolumeID]*holder
}

// Probe reads gabion.json under path and nothing else. ErrNotFound: there is
// none (a blank directory, or a mount that is missing). ErrFormat: newer or
// foreign. ErrCorrupt: damaged.
func Probe(fs vfs.FS, path string) (Identity, error) {
	dir, err := fs.OpenDir(path)
	if err != nil {
		return Identity{}, fmt.Errorf("disk %s: %w", path, err)
	}
	defer dir.Close()
	id, _, err := readIdentity(dir, path)
	return id, err
}

// Init durably formats an empty directory as a disk of the cluster, and returns its new identity.
// ErrExists: it is already a disk. ErrPrecondition: it is not empty (ignoring lost+found); the
// error names the entry found.
func Init(fs vfs.FS, path string, cluster block.ClusterID, g block.Geometry) (Identity, error) {
	if err := g.Validate(); err != nil {
		return Identity{}, err
	}
	dir, err := fs.OpenDir(path)
	if err != nil {
		return Identity{}, fmt.Errorf("disk %s: %w", path, err)
	}
	defer dir.Close()
	if err := dir.Lock(); err != nil {
		return Identity{}, fmt.Errorf("disk %s: %w", path, err)
	}
	if err := checkBlank(dir, path); err != nil {
		return Identity{}, err
	}
	for _, name := range []string{device.VolumesDir, device.QuarantineDir} {
		if err := dir.Mkdir(name); err != nil && !errors.Is(err, block.ErrExists) {
			return Identity{}, fmt.Errorf("disk %s: %w", path, err)
		}
	}
	if err := dir.Sync(); err != nil {
		return Identity{}, fmt.Errorf("disk %s: %w", path, err)
	}
	id := Identity{Disk: block.DiskID{UUID: block.NewUUID()}, Cluster: cluster, Format: device.JSONFormat, Geometry: g}
	if err := vfs.Replace(dir, device.DiskFile, id.encode()); err != nil {
		return Identity{}, fmt.Errorf("disk %s: %w", path, err)
	}
	return id, nil
}

// checkBlank accepts an empty directory or the leftovers of an interrupted Init.
func checkBlank(dir vfs.Dir, path string) error {
	list, err := dir.ReadDir()
	if err != nil {
		return fmt.Errorf("disk %s: %w", path, err)
	}
	for _, e := range list {
		switch e.Name {
		case device.DiskFile:
			return fmt.Errorf("disk %s: %w: it is already formatted as a Gabion disk", path, block.ErrExists)
		case "lost+found", device.TokenFile, device.DiskFile + vfs.NewSuffix:
			continue
		case device.VolumesDir, device.QuarantineDir:
			if sub, err := dir.OpenDir(e.Name); err == nil {
				inside, err := sub.ReadDir()
				_ = sub.Close()
				if err == nil && len(inside) == 0 {
					continue
				}
			}
		}
		return fmt.Errorf("disk %s: %w: the directory is not empty (it contains %.80q); empty it or choose another",
			path, block.ErrPrecondition, e.Name)
	}
	return nil
}

// Open opens a disk exclusively. ErrInUse: another process has it.
// ErrPrecondition: another cluster or geometry. ErrFormat, ErrNotFound,
// ErrCorrupt as Probe. Images are opened lazily.
func Open(fs vfs.FS, c Config) (*Disk, error) {
	d := &Disk{
		device: device.New(cmp.Or(c.Log, slog.New(slog.DiscardHandler)), c.Fault),
		fs:     fs, path: c.Path, mode: cmp.Or(c.Mode, Buffered), boot: c.Boot, process: c.Process,
		holders: map[block.VolumeID]*holder{}, cache: sums.NewCache(cmp.Or(c.Cache, NewCacheBudget(0))),
	}
	d.device.Direct = d.mode == Direct
	d.histories = snapshot.NewHistories(d.device, diskCatalog{d}, d.cache)
	d.plain.Cache, d.copies.Histories, d.copies.Replace = d.cache, d.histories, d.replace
	d.setHooks(c.Hooks)
	if err := d.open(c); err != nil {
		return nil, d.device.AbortOpen(err)
	}
	d.cache.Open()
	return d, nil
}

func (d *Disk) open(c Config) (err error) {
	if d.device.Dir, err = d.fs.OpenDir(d.path); err != nil {
		return fmt.Errorf("disk %s: %w", d.path, err)
	}
	if err := d.identify(c); err != nil {
		return err
	}
	if err := d.device.OpenInstance(d.fs, c.InstanceFile, c.Boot, d.where, c.Ended); err != nil {
		return err
	}
	if err := d.device.Fault.Hit(faultpoint.DiskOpen, d.device.Name); err != nil {
		return fmt.Errorf("open disk %s: %w", d.device.Name, err)
	}
	if err := d.load(c); err != nil {
		return fmt.Errorf("disk %s: %w", d.device.Name, err)
	}
	return nil
}

// load finds the images, the chains and the capabilities of a disk whose instance is open.
func (d *Disk) load(c Config) error {
	dev := d.device
	if err := dev.OpenDirs(); err != nil {
		return err
	}
	if err := dev.OpenShadow(c.Process, d.where); err != nil {
		return err
	}
	if err := errors.Join(d.histories.Load(), d.list()); err != nil {
		return err
	}
	if err := d.probe(); err != nil {
		return err
	}
	dev.Space.Dir, dev.Space.Reserve = dev.Dir, max(0, c.Reserve)
	dev.Upgrading.Store(dev.MeasureBallast() && len(d.histories.All()) > 0)
	_, err := dev.Space.Refresh()
	return err
}

// identify locks the disk and verifies its identity.
func (d *Disk) identify(c Config) (err error) {
	before, _, err := readIdentity(d.device.Dir, d.path)
	if err != nil {
		return err
	}
	if err := d.device.Dir.Lock(); err != nil {
		return fmt.Errorf("disk %s at %s: %w", before.Disk, d.path, err)
	}
	// Read it again under the lock, when no other process can be creating it.
	if d.identity, d.raw, err = readIdentity(d.device.Dir, d.path); err != nil {
		return err
	}
	d.device.ID, d.device.Name, d.device.Geometry = d.identity.Disk, d.identity.Disk.String(), d.identity.Geometry
	if d.identity.Cluster != c.Cluster {
		return fmt.Errorf("disk %s at %s: %w: it belongs to cluster %s, this server to %s",
			d.device.Name, d.path, block.ErrPrecondition, d.identity.Cluster, c.Cluster)
	}
	if d.identity.Geometry != c.Geometry {
		return fmt.Errorf("disk %s at %s: %w: it was formatted for extents of %d bytes, but the cluster uses %d",
			d.device.Name, d.path, block.ErrPrecondition, d.identity.Geometry.ExtentSize, c.Geometry.ExtentSize)
	}
	if err := d.enterEpoch(c.Epoch); err != nil {
		return err
	}
	if d.where, err = d.device.Dir.Identity(); err != nil {
		return fmt.Errorf("disk %s: %w", d.device.Name, err)
	}
	info, err := d.device.Dir.Stat(device.DiskFile)
	if err != nil {
		return fmt.Errorf("disk %s: %w", d.device.Name, err)
	}
	d.inode, d.device.LargeBlocks = info.Inode, info.Allocated > grid.Grain // the file takes one block
	return nil
}

// list finds the volumes and removes partially created images.
func (d *Disk) list() error {
	entries, err := d.device.Volumes.ReadDir()
	if err != nil {
		return err
	}
	d.device.DropRemains(func(image string) bool { return !slices.Contains(entries, vfs.Entry{Name: image, Dir: true}) })
	for _, e := range entries {
		if id, err := block.ParseUUID(e.Name); err == nil && e.Dir {
			h := d.place(block.VolumeID{UUID: id})
			h.Exists.Store(true)
			h.Reflinks.Add(1)
		} else if d.histories.FoundRetired(e.Name) {
			continue
		} else if strings.HasPrefix(e.Name, device.Unfinished) && e.Dir {
			if err := device.RemoveDir(d.device.Volumes, e.Name); err != nil {
				return err
			}
		} else {
			d.device.Log.Warn("ignoring an unknown file in the volumes directory", "disk_id", d.device.Name, "name", e.Name)
		}
	}
	return nil
}

// probe detects the file system's capabilities.
func (d *Disk) probe() error {
	f, err := d.device.Dir.Open(device.DiskFile, vfs.ReadOnly)
	if err != nil {
		return err
	}
	defer f.Close()
	if direct, err := d.device.Dir.Open(device.DiskFile, vfs.ReadOnly|vfs.Direct); err == nil {
		d.device.Uncached = vfs.Direct
		_ = direct.Close()
	} else if d.mode == Direct {
		return fmt.Errorf("%w; use buffered mode on this file system", err)
	}
	d.device.Reflink = true // assumed on a full disk; if that is wrong, the first clone fails
	clone, err := d.device.Dir.Open(device.ProbeFile, vfs.Create)
	if errors.Is(err, block.ErrNoSpace) {
		return nil
	}
	if err != nil {
		return err
	}
	d.maxFile = maxFileSize(clone)
	if err = clone.Truncate(0); err == nil { // a partial block can only be cloned to a file's end
		err = clone.CloneRange(f, 0, 0, int64(len(d.raw)))
	}
	d.device.Reflink = err == nil || errors.Is(err, block.ErrNoSpace)
	_ = clone.Close()
	return d.device.Dir.Unlink(device.ProbeFile)
}

// ID is the disk's identity.
func (d *Disk) ID() block.DiskID { return d.identity.Disk }

// Incarnation identifies this opening of the disk. It is constant while the disk is open.
func (d *Disk) Incarnation() block.Incarnation {
	return block.Incarnation{Boot: d.boot, Process: d.process, Instance: d.device.InstanceID()}
}

// Mode is Direct or Buffered, never Auto.
func (d *Disk) Mode() Mode { return d.mode }

// Reflink reports whether the file system can share blocks between files, as thin clones do.
func (d *Disk) Reflink() bool { return d.device.Reflink }

// Usage queries the file system for its capacity and free space.
func (d *Disk) Usage() (Usage, error) {
	if err := d.device.Enter(); err != nil {
		return Usage{}, err
	}
	defer d.device.Leave()
	u, err := d.device.Space.Usage()
	if err != nil {
		return Usage{}, fmt.Errorf("disk %s: %w", d.device.Name, err)
	}
	return u, nil
}

// Counters are the disk's totals.
func (d *Disk) Counters() Counters {
	return Counters{
		Syncs: d.device.Syncs.Load(), RecordSyncs: d.device.RecordSyncs.Load(),
		ReadErrors: d.device.ReadErrors.Load(), TrimsWritten: d.device.TrimsWritten.Load(), Defragmented: d.device.Defragmented.Load(),
	}
}

// Close waits for running operations, syncs and closes all images, and releases the lock. Another
// process can continue the open instance during the same boot, unless an error ended it.
func (d *Disk) Close() error { return d.device.Close(d.closeAllImages) }

func (d *Disk) closeAllImages() error {
	defer d.cache.Close()
	// Snapshots come first, because they open their bases.
	first := d.histories.Borrowers()
	err := closeImages(slices.DeleteFunc(d.all(), func(h *holder) bool { return !first[h.ID] }))
	return errors.Join(err, closeImages(d.all()), d.histories.Close())
}

func closeImages(holders []*holder) (err error) {
	for _, h := range holders {
		err = errors.Join(err, h.WhileClosed(true, func() error { return nil }))
	}
	return err
}

// Congested reports whether the disk completed one of a backlog of syncs, or a piece of a long
// operation, within the last second. Such a disk is slow, not hung. Reads and writes prove nothing,
// because the page cache serves them while the device hangs.
func (d *Disk) Congested() bool { return d.device.Congested() }

// Usage is a disk's space in bytes. Both values exclude the reserve.
type Usage = vfs.Space

// Hooks are a disk's calls to its owner. Each may be nil.
type Hooks struct {
	// Go starts the steps of posted operations that may block. It must not run the task itself. By
	// default a new goroutine runs each.
	Go func(task func())
	// FoundDamage is called when DamagedChains or DamagedImages may have grown. It must not block.
	FoundDamage func()
	// UnshareBelow returns the used fraction of the disk up to which a preallocated volume copies
	// its shared blocks. It must not block. By default that is 1, which leaves only the disk's own
	// mark.
	UnshareBelow func(block.VolumeID) float64
}

func (d *Disk) setHooks(h *Hooks) {
	d.foundDamage = func() {}
	if h != nil && h.Go != nil {
		d.device.Spawn = h.Go
	}
	if h != nil && h.FoundDamage != nil {
		d.foundDamage = h.FoundDamage
	}
	d.unshareBelow = func(block.VolumeID) float64 { return 1 }
	if h != nil && h.UnshareBelow != nil {
		d.unshareBelow = h.UnshareBelow
	}
}

// MaxFileSize is the size in bytes of the largest image file that the disk can hold, at most
// block.MaxVolumeSize. It is 0 if the size could not be measured, as on a full disk.
func (d *Disk) MaxFileSize() int64 { return d.maxFile }

// maxFileSize finds by bisection the largest volume size that f can be truncated to, or 0 on an
// error. The limit depends on the file system's type, block size and features, and on
// RLIMIT_FSIZE; no system call reports it.
func maxFileSize(f vfs.File) int64 {
	fits, tooLarge := int64(0), int64(block.MaxVolumeSize/block.SizeQuantum+1) // in quanta
	for try := tooLarge - 1; try > fits; try = (fits + tooLarge) / 2 {
		switch err := f.Truncate(try * block.SizeQuantum); {
		case err == nil:
			fits = try
		case errors.Is(err, block.ErrTooLarge):
			tooLarge = try
		default:
			return 0
		}
	}
	return fits * block.SizeQuantum
}
