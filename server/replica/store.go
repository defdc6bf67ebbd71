package replica

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/fault"
	"github.com/gabion-storage/gabion/internal/latency"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/iosched"
	"github.com/gabion-storage/gabion/server/vfs"
)

const (
	checkEvery    = 2 * time.Second        // identity of each disk
	starvedEvery  = 250 * time.Millisecond // free space of each disk
	collectEvery  = time.Minute
	reopenFirst   = 100 * time.Millisecond
	reopenLongest = 5 * time.Second
	soundAfter    = time.Minute     // uptime after which a disk's reopen backoff resets
	openLimit     = 5 * time.Second // wait for disks at start-up; slower ones are added later
	leaveLimit    = time.Second     // wait for Run's disk operations at shutdown
)

// Config configures a Store.
type Config struct {
	FS       vfs.FS
	Paths    []string // the disks' directories, as named at start-up; Add and Remove override it
	StateDir string   // of this server; must exist
	Cluster  block.ClusterID
	Epoch    block.MetadataEpoch
	Geometry block.Geometry
	Mode     image.Mode
	Boot     block.UUID
	Process  block.UUID
	Registry Registry
	Log      *slog.Logger
	Fault    *fault.Set
	Clock    Clock // nil: the system clock
	// Go starts a cleanup that its caller does not wait for, or a step of an operation that Start has
	// begun. If it is nil, a new goroutine runs the task.
	Go func(task func())
	// ChecksumCache is the memory for checksums of all disks together, in bytes. 0 selects
	// image.DefaultChecksumCache.
	ChecksumCache int64

	// Changed is called when a disk fails, hangs or is reopened, and Space when space may be
	// available after an out-of-space error. Add and Remove call Changed too. Neither may block.
	Changed func(block.DiskID)
	Space   func()

	// Filled, if set, is called when a disk's used fraction crosses HighWater, or the disk becomes
	// full or ceases to be. Reports then has the new figures. It must not block.
	Filled    func()
	HighWater float64

	// MayFormat, if set, can refuse to turn an empty directory into a disk.
	MayFormat func(path string) error
	// TypeOf, if set, returns the type of a disk that is being opened, given its device number.
	TypeOf func(device uint64) string

	// Relatives returns the volumes that may share blocks with a volume, the most likely first. It
	// must not block. Open replaces nil with a function that returns none.
	Relatives func(block.VolumeID) []block.VolumeID
	// Describe returns a volume's current description, if it is known. It must not block. If it is
	// nil, only seals update volume.json.
	Describe func(block.VolumeID) (d image.Description, ok bool)
	// Preallocation, if set, lets the disks preallocate volumes. It needs Describe.
	Preallocation PreallocationRegistry
	// UnshareBelow, if set, is the hook of that name in image.Hooks.
	UnshareBelow func(block.VolumeID) float64
	// Lineage returns zero unless a volume is known to be a snapshot. It may lag behind the metadata
	// service, and must not block. Open replaces nil with a function that knows of none.
	Lineage func(block.VolumeID) block.Lineage
	// Damaged, if set, is called when a source's snapshots on a disk cannot be opened or have bad
	// blocks, and every ten minutes until their primaries know. After an error it is called again sooner.
	Damaged func(ctx context.Context, disk block.DiskID, source block.VolumeID) error
	// ImageDamaged is Damaged for the bad blocks of a volume that has its own data file. It returns
	// ErrPrecondition if no primary could repair the replica yet.
	ImageDamaged func(ctx context.Context, disk block.DiskID, volume block.VolumeID) error
}

// Report is the state of one disk, as sent to the metadata service.
type Report struct {
	ID                  block.DiskID // zero if the disk has never been opened
	Path                string
	Capacity, Available int64
	Online, Full        bool
	Hung, Slow          bool   // it is online, but completes no writes, or takes seconds for one
	Opening             bool   // it is not online, because the first attempt to open it has not ended
	Problem             string // why the disk is not online
	Failure             string // its last error, while it keeps failing or refusing replicas
	Mode                string
	Type                string // empty: unknown
	Device              uint64 // of its file system
	Reflink             bool
	MaxFileSize         int64 // bytes of the largest image file; 0: unknown
	Incarnation         block.Incarnation
	Unknown             []block.VolumeID               // local volumes unknown to the metadata service
	Used                map[block.VolumeID]int64       // bytes that each volume takes; not to be changed
	Spaces              map[block.VolumeID]*ImageSpace // of the measured images in Used; not to be changed
	TrimsWritten        uint64                         // trims that wrote zeros, in this open instance
	Defragmented        uint64                         // bytes made contiguous, in this open instance
	Integrity           image.Integrity                // totals since this process started

	Preallocations map[block.VolumeID]image.Preallocation // not to be changed
	Latency        latency.Figures                        // since this process started
}

// Store manages the disks of a node. It is safe for concurrent use.
type Store struct {
	cfg     Config
	started time.Duration // on the clock; leases granted earlier are unknown
	cache   *image.CacheBudget
	notes   notebook

	mu      sync.Mutex
	slots   []*slot                        // in the order of Config.Paths, then the added ones
	closing map[block.DiskID]chan struct{} // removed disks, until their files are closed
	monitor func(*slot)                    // starts a slot's tasks; nil outside Run
	seats   map[key]*seat

	knownMu sync.Mutex // taken before mu, and held to change slots
	known   knownDisks
	closed  bool
}

type key struct {
	disk   block.DiskID
	volume block.VolumeID
}

// slot is a configured path and the disk that is open there.
type slot struct {
	path    string
	late    chan error    // result of the first open, for watch; nil if Open waited for it
	collect chan struct{} // capacity 1: look for deleted volumes now
	tidy    chan struct{} // capacity 1: free the space of deleted snapshots now
	damage  chan struct{} // capacity 1: report damage now
	starved atomic.Bool   // an operation failed for lack of space
	tasks   sync.WaitGroup

	scheduler  *iosched.Scheduler
	neighbours neighbours
	timing     timing
	congested  atomic.Bool  // the prober sees the device work off a backlog
	standstill atomic.Int64 // a time.Duration; see Replica.Standstill

	// Guarded by Store.mu.
	stop       func() // ends the tasks
	hardware   hardware
	id         block.DiskID
	claimed    block.DiskID // open here, or being opened
	disk       *image.Disk  // nil: failed
	problem    error
	hung, slow bool // the prober's verdicts
	ended      bool // an instance ended since the start
	failures   failures
	usage      image.Usage
	images     measured
	unknown    []block.VolumeID
	integrity  image.Integrity // of the instances that have ended
}

// hardware describes the device below a disk.
type hardware struct {
	device   uint64
	diskType string
}

func (s *Store) newSlot(path string, id block.DiskID) *slot {
	return &slot{
		path: path, id: id, problem: errHangs, stop: func() {}, scheduler: iosched.New(s.cfg.Go),
		collect: make(chan struct{}, 1), tidy: make(chan struct{}, 1), damage: make(chan struct{}, 1),
	}
}

// Open opens all disks concurrently. It formats an empty directory as a disk of the cluster, unless
// this server has recorded a disk at that path.
//
// A disk that fails (I/O error, no space, damage, missing mount) is reported, and Run retries it.
// A disk that hangs is reported, and Run waits for it. A problem that needs the operator is an
// error: another cluster's disk, a newer format, a disk in use or named twice, or a non-empty
// directory. For a disk that only Add named it is merely reported, because Remove needs a running
// store.
func Open(cfg Config) (*Store, error) {
	if err := cfg.Geometry.Validate(); err != nil {
		return nil, err
	}
	if cfg.Clock == nil {
		cfg.Clock = machine{}
	}
	if cfg.Go == nil {
		cfg.Go = func(task func()) { go task() }
	}
	if cfg.Relatives == nil {
		cfg.Relatives = func(block.VolumeID) []block.VolumeID { return nil }
	}
	if cfg.Lineage == nil {
		cfg.Lineage = func(block.VolumeID) block.Lineage { return block.Lineage{} }
	}
	s := &Store{cfg: cfg, started: cfg.Clock.Now(), seats: map[key]*seat{}, closing: map[block.DiskID]chan struct{}{}}
	s.cache = image.NewCacheBudget(cfg.ChecksumCache)
	known, err := readKnown(cfg.FS, cfg.StateDir)
	if err != nil {
		return nil, err
	}
	s.known = known
	for _, path := range s.pathsInService() {
		s.slots = append(s.slots, s.newSlot(path, known[path].Disk))
	}
	err = s.openAll()
	if err == nil {
		err = errors.Join(s.forgetObsolete(), s.remember())
	}
	if err != nil {
		return nil, errors.Join(err, s.Close())
	}
	return s, nil
}

// Replica returns a handle to a volume's replica, bound to the disk's current open instance. No file
// is created until it is sealed. ErrUnavailable means that the disk is not on this node, has
// failed or is hung.
func (s *Store) Replica(desc image.Description, id block.DiskID) (*Replica, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	i := slices.IndexFunc(s.slots, func(sl *slot) bool { return sl.id == id })
	if i < 0 {
		return nil, fmt.Errorf("%w: disk %s is not on this node", block.ErrUnavailable, id)
	}
	sl := s.slots[i]
	if sl.disk == nil || sl.disk.Err() != nil {
		return nil, fmt.Errorf("%w: disk %s (%s) has failed: %v", block.ErrUnavailable, id, sl.path, sl.problem)
	}
	if sl.hung { // a seal would only time out
		return nil, hungError{fmt.Errorf("%w: disk %s (%s) is hung", block.ErrUnavailable, id, sl.path)}
	}
	seat := s.seat(key{id, desc.ID})
	seat.handles++
	rep := &Replica{store: s, seat: seat, slot: sl, disk: sl.disk, desc: desc, number: seat.handles}
	rep.queue = sl.scheduler.Queue(rep)
	return rep, nil
}

// seat finds or makes the seat of a volume on a disk; mu is held.
func (s *Store) seat(k key) *seat {
	if s.seats[k] == nil {
		s.seats[k] = &seat{sealing: semaphore.NewWeighted(1), fence: fence{idle: make(chan struct{}, 1)}, lease: lease{over: make(chan struct{}, 1)}}
	}
	return s.seats[k]
}

// findSeat returns the seat of a volume on a disk, or nil if it has none.
func (s *Store) findSeat(d *image.Disk, id block.VolumeID) *seat {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.seats[key{d.ID(), id}]
}

// CheckUnwritten returns ErrPrecondition if the volume has written data on a local disk that is not
// among the given disks, which means that the metadata was restored from an old backup. Leftovers
// of an interrupted migration do not count. It returns ErrCorrupt for an unreadable image. It skips
// failed disks, but waits for a hanging disk, whose contents are unknown.
func (s *Store) CheckUnwritten(id block.VolumeID, disks []block.DiskID) error {
	for _, d := range s.online() {
		if slices.Contains(disks, d.ID()) {
			continue
		}
		img, err := d.Image(id)
		// An unsealed image is left from a clone that was retried elsewhere.
		if err == nil && img.Sealed() {
			_, err = compare(img, nil, 0)
		}
		if err != nil && !errors.Is(err, block.ErrNotFound) && !transient(err) {
			return fmt.Errorf("volume %s on disk %s: %w", id, d.ID(), err)
		}
	}
	return nil
}

// Reports describes all disks: those of Config.Paths in order, then the added ones.
func (s *Store) Reports() []Report {
	s.mu.Lock()
	defer s.mu.Unlock()
	out := make([]Report, 0, len(s.slots))
	for _, sl := range s.slots {
		r := Report{ID: sl.id, Path: sl.path, Unknown: slices.Clone(sl.unknown), Failure: sl.failures.verdict(s.cfg.Clock.Now())}
		var open image.Integrity
		if sl.disk != nil {
			open = sl.disk.Integrity()
		}
		r.Integrity = sl.integrity.Add(open)
		switch {
		case sl.disk == nil:
			r.Problem, r.Opening = fmt.Sprint(sl.problem), errors.Is(sl.problem, errHangs)
		case sl.disk.Err() != nil:
			r.Problem = fmt.Sprint(sl.disk.Err())
		default:
			r.Online, r.Hung, r.Slow = true, sl.hung, sl.slow
			r.Capacity, r.Available = sl.usage.Capacity, max(0, sl.usage.Available)
			r.Full = full(sl.usage)
			r.Type, r.Device = sl.hardware.diskType, sl.hardware.device
			r.MaxFileSize, r.Latency = sl.disk.MaxFileSize(), sl.timing.read()
			r.Mode, r.Reflink, r.Incarnation = sl.disk.Mode().String(), sl.disk.Reflink(), sl.disk.Incarnation()
			counters := sl.disk.Counters()
			r.TrimsWritten, r.Defragmented = counters.TrimsWritten, counters.Defragmented
			r.Used, r.Spaces, r.Preallocations = sl.images.used, sl.images.spaces, sl.images.preallocations
		}
		out = append(out, r)
	}
	return out
}

// Collect triggers garbage collection on all disks. Call it after a volume is deleted.
func (s *Store) Collect() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, sl := range s.slots {
		wake(sl.collect)
	}
}

// wake signals a channel of capacity 1. It does not block.
func wake(waiter chan<- struct{}) {
	select {
	case waiter <- struct{}{}:
	default:
	}
}

func (s *Store) current(sl *slot) *image.Disk {
	s.mu.Lock()
	defer s.mu.Unlock()
	return sl.disk
}

func (s *Store) online() []*image.Disk {
	s.mu.Lock()
	defer s.mu.Unlock()
	var out []*image.Disk
	for _, sl := range s.slots {
		if sl.disk != nil && sl.disk.Err() == nil {
			out = append(out, sl.disk)
		}
	}
	return out
}

// Close closes all disks after Run has returned and every operation has ended.
func (s *Store) Close() error {
	s.knownMu.Lock()
	defer s.knownMu.Unlock()
	s.closed = true
	var errs []error
	for _, sl := range s.slots {
		if d := s.current(sl); d != nil {
			errs = append(errs, d.Close())
		}
	}
	return errors.Join(errs...)
}
