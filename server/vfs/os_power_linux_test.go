package vfs

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/internal/testkit/mountns"
)

func TestMain(m *testing.M) { mountns.Main(m.Run) }

// fileSystem is a variant that changes how the kernel makes a write durable.
type fileSystem struct {
	name    string
	format  loopdisk.Format
	overlay bool // the format is that of an overlay's upper layer
	// serial keeps blocking commits from overlapping. With fast_commit, ext4 skips a sync that arrives
	// during another, and the write is lost on either path.
	serial bool
}

var fileSystems = []fileSystem{
	{name: "xfs", format: loopdisk.Format{Type: "xfs", Mkfs: "-m reflink=1"}},
	{name: "xfs-no-reflink", format: loopdisk.Format{Type: "xfs", Mkfs: "-m reflink=0"}},
	{name: "xfs-external-log", format: loopdisk.Format{Type: "xfs", ExternalLog: true}},
	{name: "ext4", format: loopdisk.Format{Type: "ext4"}},
	{name: "ext4-no-journal", format: loopdisk.Format{Type: "ext4", Mkfs: "-O ^has_journal", NeedsCheck: true}},
	{name: "ext4-data-journal", format: loopdisk.Format{Type: "ext4", Mount: "-o data=journal"}},
	{name: "ext4-data-writeback", format: loopdisk.Format{Type: "ext4", Mount: "-o data=writeback"}},
	{name: "ext4-fast-commit", format: loopdisk.Format{Type: "ext4", Mkfs: "-O fast_commit"}, serial: true},
	{name: "ext4-nodelalloc", format: loopdisk.Format{Type: "ext4", Mount: "-o nodelalloc"}},
	{name: "ext4-bigalloc", format: loopdisk.Format{Type: "ext4", Mkfs: "-O bigalloc"}},
	{name: "ext3", format: loopdisk.Format{Type: "ext3"}},
	{name: "ext2", format: loopdisk.Format{Type: "ext2", NeedsCheck: true}},
	{name: "btrfs", format: loopdisk.Format{Type: "btrfs"}},
	{name: "btrfs-nodatacow", format: loopdisk.Format{Type: "btrfs", Mount: "-o nodatacow"}},
	{name: "btrfs-nodatasum", format: loopdisk.Format{Type: "btrfs", Mount: "-o nodatasum"}},
	{name: "btrfs-compress", format: loopdisk.Format{Type: "btrfs", Mount: "-o compress"}},
	{name: "overlay", format: loopdisk.Format{Type: "xfs"}, overlay: true},
}

// target is the state of a file that receives commits.
type target struct {
	name     string
	buffered bool
	lone     bool                          // the commits come one at a time, so the ring executes them synchronously
	synced   func(f, source *osFile) error // prepares the file before its sync
	unsynced func(f, source *osFile) error // prepares it afterwards
}

var targets = []target{
	{name: "written", synced: writeOld},
	{name: "hole"},
	{name: "preallocated", synced: func(f, _ *osFile) error { return f.Allocate(0, targetSize) }},
	{name: "reflinked", synced: func(f, source *osFile) error { return f.CloneRange(source, 0, 0, targetSize) }},
	// The commits overwrite blocks whose allocation is not durable yet.
	{name: "unsynced", unsynced: writeOld},
	{name: "lone", lone: true},
	{name: "buffered", buffered: true},
}

const (
	commits          = 16 // to every second block of a target
	targetSize       = 2 * commits * DirectAlign
	oldByte, newByte = 1, 2
)

func filled(b byte, size int) []byte {
	p := AlignedBuffer(size)
	copy(p, bytes.Repeat([]byte{b}, size))
	return p
}

func writeOld(f, _ *osFile) error {
	_, err := f.WriteAt(filled(oldByte, targetSize), 0)
	return err
}

// Each target has its own cut, because a later sync of the file system would hide a missing one.
func TestPowerCutKeepsCommits(t *testing.T) {
	t.Parallel()
	for _, fs := range fileSystems {
		for _, cache := range loopdisk.Caches() {
			t.Run(fs.name+"/"+string(cache), func(t *testing.T) {
				if fs.format.NeedsCheck && kernelBefore(t, 7, 3) {
					t.Skip("without a journal, fdatasync loses writes on Linux 6.1; it is known to work on 7.3")
				}
				if cache != loopdisk.VolatileCacheWithFUA {
					t.Parallel()
				}
				disk := loopdisk.MountPowered(t, fs.format, cache)
				for _, name := range fs.commitAndCut(t, disk) {
					disk.Restart(t, name)
					if kept := newBlocks(t, filepath.Join(disk.Point, "files", name)); kept != commits {
						t.Errorf("%s: %d of %d acknowledged commits have survived", name, kept, commits)
					}
				}
			})
		}
	}
}

func kernelBefore(t *testing.T, major, minor int) bool {
	var running [2]int
	_, err := fmt.Sscanf(string(testkit.Must(os.ReadFile("/proc/sys/kernel/osrelease"))), "%d.%d", &running[0], &running[1])
	testkit.Check(t, err)
	return slices.Compare(running[:], []int{major, minor}) < 0
}

// commitAndCut returns the names of the targets that the file system supports, and of their cuts.
func (fs fileSystem) commitAndCut(t *testing.T, disk *loopdisk.Powered) (names []string) {
	path := filepath.Join(disk.Point, "files")
	testkit.Check(t, os.Mkdir(path, 0o700))
	if fs.overlay {
		merged, work := t.TempDir(), filepath.Join(disk.Point, "work")
		testkit.Check(t, os.Mkdir(work, 0o700))
		testkit.Check(t, unix.Mount("overlay", merged, "overlay", 0, fmt.Sprintf("lowerdir=%s,upperdir=%s,workdir=%s", t.TempDir(), path, work)))
		defer func() { testkit.Check(t, unix.Unmount(merged, unix.MNT_DETACH)) }()
		path = merged
	}
	dir := testkit.Must(OS{}.OpenDir(path))
	defer dir.Close()
	source := testkit.Must(dir.Open("source", Create|Direct)).(*osFile)
	defer source.Close()
	testkit.Check(t, errors.Join(writeOld(source, nil), source.Sync()))
	for _, target := range targets {
		flag, want := Create, 0
		if !target.buffered {
			flag |= Direct
			if fs.format.Type == durableType && !fs.overlay {
				want = commits
			}
		}
		func() {
			f := testkit.Must(dir.Open(target.name, flag)).(*osFile)
			defer f.Close()
			if !target.prepare(t, f, source, disk.Point) {
				return
			}
			if posted := commit(t, f, target.lone, fs.serial); posted != want {
				t.Errorf("%s: %d commits were posted, want %d", target.name, posted, want)
			}
			disk.Cut(t, target.name)
			names = append(names, target.name)
		}()
	}
	if fs.name == durableType && len(names) < len(targets) {
		t.Errorf("only %v are supported", names)
	}
	return names
}

// prepare returns false if the file system does not support the target.
func (g target) prepare(t *testing.T, f, source *osFile, point string) bool {
	testkit.Check(t, f.Truncate(targetSize))
	if g.synced != nil {
		err := g.synced(f, source)
		if errors.Is(err, block.ErrUnsupported) {
			return false
		}
		testkit.Check(t, err)
	}
	askForDurableWrites(t, f)
	syncFileSystem(t, point)
	if g.unsynced != nil {
		testkit.Check(t, g.unsynced(f, source))
	}
	return true
}

// askForDurableWrites does what an image's first commit does.
func askForDurableWrites(t *testing.T, f *osFile) {
	if f.PostDurable(AlignedBuffer(DirectAlign), 0, nil) {
		t.Fatal("the first commit was accepted")
	}
	testkit.Check(t, f.Datasync())
}

func syncFileSystem(t *testing.T, point string) {
	root := testkit.Must(os.Open(point))
	testkit.Check(t, errors.Join(unix.Syncfs(int(root.Fd())), root.Close()))
}

// commit makes the commits as an image does: it posts each, or else writes and syncs.
func commit(t *testing.T, f *osFile, lone, serial bool) (posted int) {
	p, done := filled(newByte, DirectAlign), make(outcome, commits)
	var blocking sync.WaitGroup
	for off := int64(0); off < targetSize; off += 2 * DirectAlign {
		if f.PostDurable(p, off, done) {
			if posted++; lone {
				f.Submit(true)
			}
			continue
		}
		blocking.Go(func() {
			_, err := f.WriteAt(p, off)
			done <- errors.Join(err, f.Datasync())
		})
		if lone || serial {
			blocking.Wait()
		}
	}
	f.Submit(false)
	blocking.Wait()
	var err error
	for range commits {
		err = errors.Join(err, <-done)
	}
	testkit.Check(t, err)
	return posted
}

func newBlocks(t *testing.T, path string) int {
	content, err := os.ReadFile(path)
	testkit.Check(t, err)
	return bytes.Count(content, []byte{newByte}) / DirectAlign
}

// The control: a cut loses a completed write if, and only if, it is in a volatile cache.
func TestPowerCutLosesWhatIsNotFlushed(t *testing.T) {
	for _, cache := range loopdisk.Caches() {
		t.Run(string(cache), func(t *testing.T) {
			disk := loopdisk.MountPowered(t, loopdisk.Format{Type: "xfs"}, cache)
			path := filepath.Join(disk.Point, "f")
			testkit.Check(t, os.WriteFile(path, filled(oldByte, targetSize), 0o600))
			syncFileSystem(t, disk.Point)
			f := testkit.Must(os.OpenFile(path, os.O_WRONLY|unix.O_DIRECT, 0))
			_, err := f.WriteAt(filled(newByte, DirectAlign), 0)
			testkit.Check(t, errors.Join(err, f.Close()))
			disk.Cut(t, "unflushed")
			disk.Restart(t, "unflushed")
			if kept := newBlocks(t, path) == 1; kept != (cache == loopdisk.NoCache) {
				t.Errorf("the write has survived: %t", kept)
			}
		})
	}
}

// Nothing on tmpfs survives a cut, so it has no row.
func TestPowerCutsCoverEveryKnownFileSystem(t *testing.T) {
	for _, name := range fsTypes {
		if !slices.ContainsFunc(fileSystems, func(fs fileSystem) bool { return fs.name == name }) && (name != "tmpfs" || name == durableType) {
			t.Errorf("fileSystems lacks %s", name)
		}
	}
}
