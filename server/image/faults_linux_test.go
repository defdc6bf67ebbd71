package image

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// backgroundTask is work that a disk does without a client's request.
type backgroundTask struct {
	name      string
	size      int64 // of volA; 0: faultSize
	xfs       bool  // the memory file system cannot do it
	noReflink bool
	slack     int64 // bytes that a fault may cost by design

	prepare func(*faultLab)
	run     func(*faultLab) error // as its owner calls and repeats it
	done    func(*faultLab) bool  // false after prepare, and true after run
}

// diskFault fails one file operation, and perhaps all later ones.
type diskFault struct {
	err     error // block.ErrNoSpace or block.ErrIO; nil: none
	at      int   // counted from 0
	lasting bool
}

// affects reports whether an operation can have the fault's error. Reading takes no space.
func (f diskFault) affects(op vfstest.Op) bool {
	reading := []string{"opendir", "readdir", "stat", "statfile", "space", "identity", "lock", "read", "tryread", "seek", "map", "evict"}
	reads := slices.Contains(reading, op.Kind) || op.Kind == "open" && op.Name == device.DiskFile
	return errors.Is(f.err, block.ErrIO) || f.err != nil && !reads
}

// faultEvery is the interval between failed operations: 1, or more under the race detector.
const faultEvery = 3*strikeEvery - 2

func TestBackgroundTasksSurviveAFaultAtEveryOperation(t *testing.T) {
	t.Parallel()
	for _, task := range backgroundTasks() {
		t.Run(task.name, func(t *testing.T) { sweepFaults(t, task) })
	}
}

// sweepFaults fails each file operation of a task in turn.
func sweepFaults(t *testing.T, task backgroundTask) {
	s := newFaultSweep(t, task)
	ops := s.rehearse(t)
	t.Logf("%d file operations", len(ops))
	for at := 0; at < len(ops); at += faultEvery {
		for name, err := range map[string]error{"ENOSPC": block.ErrNoSpace, "EIO": block.ErrIO} {
			f, decided := diskFault{err: err, at: at, lasting: true}, false
			if !f.affects(ops[at]) {
				continue
			}
			// A lasting fault that meets only one operation is also the single one.
			t.Run(fmt.Sprint(name, " from ", at), func(t *testing.T) { decided = len(s.try(t, f)) == 1 })
			if f.lasting = false; !decided {
				t.Run(fmt.Sprint(name, " at ", at), func(t *testing.T) { s.try(t, f) })
			}
		}
	}
}

// faultSweep is the trials of one task.
type faultSweep struct {
	backgroundTask
	blank   *vfstest.Mem   // the disk that each trial copies
	mounted *mounted       // nil: in memory
	pools   *device.Device // lends its buffers to all disks, which saves most allocations
	clean   footprint      // after a run without a fault
}

func newFaultSweep(t *testing.T, task backgroundTask) *faultSweep {
	s := &faultSweep{backgroundTask: task, blank: labFS(t), pools: device.New(nil, nil)}
	if task.xfs {
		s.mounted = mount(t, "xfs")
	}
	return s
}

// rehearse runs the task without a fault, and returns its file operations.
func (s *faultSweep) rehearse(t *testing.T) []vfstest.Op {
	first := s.newLab(t)
	if s.done(first) { // on a disk of its own, because looking warms the caches
		t.Fatal("the task has nothing to do")
	}
	if info, _ := first.disk.device.Dir.Stat(device.BallastFile); info.Allocated > 0 { // the trials can share its blocks
		d := openDisk(t, s.blank, func(c *Config) { c.Reserve = device.BallastSize })
		d.device.TakeBallast()
		testkit.Check(t, d.Close())
	}
	l := s.newLab(t)
	ops, _, err := l.runWith(diskFault{}, s.run)
	if err != nil || len(ops) == 0 || !s.done(l) {
		t.Fatalf("the task is not done after %d file operations: %v", len(ops), err)
	}
	s.clean = l.settle()
	return ops
}

// try runs the task with a fault and then without, and returns the operations that have failed.
func (s *faultSweep) try(t *testing.T, f diskFault) []vfstest.Op {
	defer time.AfterFunc(2*time.Minute, func() {
		debug.SetTraceback("all")
		panic(t.Name() + " hangs")
	}).Stop()
	l := s.newLab(t)
	_, failed, err := l.runWith(f, s.run)
	if len(failed) == 0 {
		t.Fatal("the task has not reached the operation")
	}
	defer func() {
		if t.Failed() {
			t.Logf("the fault began at %+v, and the task returned: %v", failed[0], err)
		}
	}()
	l.holdsNoCredit()
	l.uncertain = l.uncertain || slices.ContainsFunc(failed, func(op vfstest.Op) bool { return op.Name == sums.FileName })
	ended := l.disk.Err()
	if ended != nil {
		checkpoint := strings.Contains(ended.Error(), device.ErrSync.Error()+": write "+index.FileName) // see index.mustPersist
		if errors.Is(f.err, block.ErrNoSpace) && !slices.ContainsFunc(failed, mustPersist) && !checkpoint {
			t.Fatalf("a lack of space has ended the instance: %v", ended)
		}
		l.uncertain = true
		l.restart()
	}
	if err := s.run(l); err != nil || !s.done(l) {
		t.Fatalf("the repeated task is not done: %v", err)
	}
	after := l.settle()
	halfWritten := strings.Contains(after.listing, device.Unfinished) || s.leaked(after, ended != nil) == index.PageSize // an image, or a segment
	if l.restart(); halfWritten && slices.ContainsFunc(failed, mayRemove) {
		after = l.settle() // an open finds the files that could not be removed
	}
	if n := s.leaked(after, ended != nil); n > 0 {
		t.Fatalf("%d bytes are leaked; the files are\n%swithout the fault, they are\n%s", n, after.listing, s.clean.listing)
	}
	l.checkAll()
	return failed
}

// leaked returns the bytes that a fault has cost. Like a crash, the end of an instance may keep a
// checkpoint from punching out what it has dropped, which here is at most one journal.
func (s *faultSweep) leaked(after footprint, ended bool) int64 {
	const journalSize = 18 * index.PageSize
	n := after.total - s.clean.total - s.slack
	if ended {
		n -= min(max(0, after.logs-s.clean.logs), journalSize)
	}
	return n
}

// mustPersist reports whether even ENOSPC from an operation may end the instance: a sync, or a
// commit that counts as one.
func mustPersist(op vfstest.Op) bool {
	return strings.Contains(op.Kind, "sync") || op.Kind == "rename" && strings.HasPrefix(op.Name, "manifest")
}

// mayRemove reports whether an operation can be part of the removal of a file.
func mayRemove(op vfstest.Op) bool {
	return slices.Contains([]string{"opendir", "readdir", "unlink", "rmdir", "syncdir"}, op.Kind)
}

// faultLab is a kin on a disk with the chart's settings.
type faultLab struct {
	kin
	fs        vfs.FS
	config    Config
	pools     *device.Device
	uncertain bool   // a crash or a fault of head.sum has cost checksums
	obsolete  string // the file that a merge or a compaction must remove
	observed  bool   // a task that changes no file has had the expected result

	driver         *driver
	unacknowledged []*block.IO // see planWrites
}

const faultSize = 24 * grain

func (s *faultSweep) newLab(t *testing.T) *faultLab {
	l := &faultLab{config: labConfig(), pools: s.pools, driver: newDriver(t)}
	l.t, l.reflink, l.last, l.random = t, !s.noReflink, 1, rand.NewChaCha8([32]byte{})
	if s.mounted == nil {
		l.mem = s.blank.Backup()
		l.mem.SetCapacity(64 << 20) // so that chains take the smallest journals, and leaks stand out
		l.fs = l.mem
	} else {
		path := testkit.Must(os.MkdirTemp(s.mounted.point, ""))
		t.Cleanup(func() { testkit.Check(t, os.RemoveAll(path)) })
		l.fs, l.config = realDiskAt(t, path)
	}
	l.config.Mode, l.config.Reserve, l.config.InstanceFile = Direct, 4*device.BallastSize, ""
	l.config.Cache = NewCacheBudget(1)
	testkit.Check(t, l.open())
	if l.mem == nil {
		t.Cleanup(func() { _ = l.disk.Close() })
	}
	l.content = map[block.VolumeID][]byte{volA: make([]byte, faultSize)}
	summedImage(t, l.disk, volA, max(s.size, faultSize))
	s.prepare(l)
	return l
}

func (l *faultLab) open() error {
	d, err := l.driver.open(l.fs, func(op vfstest.Op) error {
		switch {
		case op.Kind == "clone" && !l.reflink:
			return block.ErrUnsupported
		case l.hook != nil:
			return l.hook(op)
		}
		return nil
	}, l.config)
	if err == nil {
		l.disk, d.device.Buffers, d.device.Digests, d.device.LoggedDigests = d, l.pools.Buffers, l.pools.Digests, l.pools.LoggedDigests
	}
	return err
}

func (l *faultLab) restart() {
	_ = l.disk.Close() // fails if the instance has ended
	testkit.Check(l.t, l.open())
}

// runWith returns the file operations of a task, and those that the fault has failed.
func (l *faultLab) runWith(f diskFault, run func(*faultLab) error) (all, failed []vfstest.Op, err error) {
	var mu sync.Mutex
	l.hook = func(op vfstest.Op) error {
		mu.Lock()
		defer mu.Unlock()
		if all = append(all, op); len(all) <= f.at || !f.affects(op) || len(failed) > 0 && !f.lasting {
			return nil
		}
		failed = append(failed, op)
		return &vfs.OpError{Op: op.Kind, Name: op.Name, Kind: f.err}
	}
	err = run(l)
	l.hook = nil
	return all, failed, err
}

// settle checks the content, and lets the periodic tasks free what they can.
func (l *faultLab) settle() footprint {
	for range 3 { // a chain becomes idle, is compacted, and rests
		testkit.Check(l.t, errors.Join(l.purge(), l.tidy()))
	}
	l.checkAll()
	l.holdsNoCredit()
	return l.footprint()
}

// purge deletes what the collector would find in quarantine.
func (l *faultLab) purge() (err error) {
	for _, id := range l.disk.Quarantined() {
		err = errors.Join(err, l.disk.Purge(id))
	}
	return err
}

// checkAll compares the start of each volume with its content.
func (l *faultLab) checkAll() {
	for id := range l.content {
		if !l.hasContent(id) {
			l.t.Fatalf("volume %s has the wrong content", id)
		}
	}
}

func (l *faultLab) hasContent(id block.VolumeID) bool {
	blocks, free := chain.NewBlocks(grid.Range{End: faultSize})
	defer free()
	testkit.Check(l.t, l.image(id).Fetch(block.Inspection{Length: faultSize}, blocks.Found, blocks.Data))
	if worst := snapshot.WorstOf(blocks); worst.Bad() || worst != block.Good && !l.uncertain {
		l.t.Fatalf("volume %s has a block in condition %d", id, worst)
	}
	return bytes.Equal(blocks.Data, l.content[id])
}

func (l *faultLab) holdsNoCredit() {
	if held := l.disk.device.Space.Held(); held != 0 {
		l.t.Fatalf("%d bytes of credit are still held", held)
	}
}

// footprint is the space that a disk uses, in bytes.
type footprint struct {
	total, logs int64
	listing     string
}

// footprint omits the ballast. XFS frees space late, so there it adds up the files.
func (l *faultLab) footprint() (f footprint) {
	var listing strings.Builder
	var walk func(path string)
	walk = func(path string) {
		dir := testkit.Must(l.fs.OpenDir(path))
		defer dir.Close()
		for _, e := range testkit.Must(dir.ReadDir()) {
			if e.Dir {
				walk(path + "/" + e.Name)
				continue
			}
			size := testkit.Must(dir.Stat(e.Name)).Allocated
			if f.total += size; strings.HasSuffix(e.Name, ".log") {
				f.logs += size
			}
			fmt.Fprintf(&listing, "%8d %s/%s\n", size, path, e.Name)
		}
	}
	if walk(l.config.Path); l.mem != nil {
		f.total = l.stored() - l.disk.ballast()
	}
	f.listing = listing.String()
	return f
}
