package image

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

func TestH39SecondServerOnANode(t *testing.T) {
	for name, lab := range map[string]func(t *testing.T) (vfs.FS, Config){
		"mem": func(t *testing.T) (vfs.FS, Config) { return labFS(t), labConfig() },
		"os":  realDisk,
	} {
		t.Run(name, func(t *testing.T) {
			fs, c := lab(t)
			d, err := Open(fs, c)
			testkit.Check(t, err)
			defer d.Close()
			_, err = Open(fs, c)
			want(t, err, block.ErrInUse)
			if !strings.Contains(err.Error(), d.ID().String()) {
				t.Fatalf("the refusal names no disk: %v", err)
			}
			testkit.Check(t, d.Close())
			d, err = Open(fs, c)
			testkit.Check(t, err)
			testkit.Check(t, d.Close())
		})
	}
}

func TestH49HolesOverOldBytes(t *testing.T) {
	m := labFS(t)
	d := openDisk(t, m)
	i, err := d.CreateImage(Description{ID: volA, Name: "v", Size: 20 * extent})
	testkit.Check(t, err)
	testkit.Check(t, i.Seal(3, 0))
	// Old bytes are present in an unallocated range.
	_, err = i.source().Data.Raw.WriteAt(fill(0xee, 3*extent), extent/2)
	testkit.Check(t, err)
	testkit.Check(t, i.source().Data.Raw.Sync())
	testkit.Check(t, i.Allocate(3, []block.GroupIndex{0}))
	for seed := range uint64(20) {
		isAll(t, get(t, getImage(t, openDisk(t, m.Crash(seed)), volA), 0, 4*extent), 0)
	}

	// A repeat, and a late one of an older generation, never touch what was written since.
	testkit.Check(t, do(i, put(1, extent, fill(7, 4096))))
	testkit.Check(t, i.Allocate(3, []block.GroupIndex{0}))
	testkit.Check(t, i.Seal(5, 0))
	want(t, i.Allocate(3, []block.GroupIndex{0}), block.ErrStale)
	want(t, i.Allocate(5, []block.GroupIndex{0}), block.ErrPrecondition)
	want(t, i.Allocate(6, []block.GroupIndex{1}), block.ErrPrecondition) // not sealed
	want(t, i.Allocate(5, []block.GroupIndex{2}), block.ErrInvalid)      // beyond the volume
	isAll(t, get(t, i, extent, 4096), 7)
}

// A hole punch may fail for space after an earlier one succeeded. The next allocation must not
// assume that the earlier hole is durable.
func TestH49HoleOfAnAllocationThatFailed(t *testing.T) {
	m := labFS(t)
	fs, rules := inject(t, m)
	i := newImage(t, openDisk(t, fs), volA, 64*extent)
	testkit.Check(t, do(i, put(1, 0, fill(1, 4096))))
	testkit.Check(t, i.Sync())
	for _, r := range []block.GroupIndex{1, 3} {
		_, err := i.source().Data.Raw.WriteAt(fill(0xee, 4096), int64(r.First())*extent)
		testkit.Check(t, err)
	}
	testkit.Check(t, i.source().Data.Raw.Sync())
	testkit.Check(t, rules.Add("punch head.img #2 enospc"))
	want(t, i.Allocate(1, []block.GroupIndex{1, 3}), block.ErrNoSpace)
	testkit.Check(t, i.Allocate(1, []block.GroupIndex{1}))
	for seed := range uint64(20) {
		isAll(t, get(t, getImage(t, openDisk(t, m.Crash(seed)), volA), 16*extent, 4096), 0)
	}
}

func TestH65AllocatedAndNeverWritten(t *testing.T) {
	m := labFS(t)
	i := newImage(t, openDisk(t, m), volA, 40*extent)
	testkit.Check(t, i.Allocate(1, []block.GroupIndex{2, 0}))
	for name, fs := range map[string]*vfstest.Mem{"nothing more synced": m.Crash(0), "everything": m.Crash(1), "some": m.Crash(7)} {
		i := getImage(t, openDisk(t, fs), volA)
		if lost := i.Lost([]block.GroupIndex{0, 2}); len(lost) > 0 {
			t.Fatalf("%s: lost %v", name, lost)
		}
		// The last extent group ends with the volume; group 1 is unallocated.
		if lost := i.Lost([]block.GroupIndex{1}); len(lost) != block.ExtentsPerGroup || lost[0] != 16 {
			t.Fatalf("%s: run 1 lost %v", name, lost)
		}
		isAll(t, get(t, i, 32*extent, 8*extent), 0)
		testkit.Check(t, do(i, put(1, 39*extent, fill(1, 4096))))
		if i.Unflushed(allGroups(i)) != true {
			t.Fatalf("%s: unmarked", name)
		}
		want(t, i.ReadAt(make([]byte, 512), 16*extent), block.ErrCorrupt)
	}
}

func TestH66AllocationNotCommitted(t *testing.T) {
	m := labFS(t)
	i := newImage(t, openDisk(t, m), volA, 48*extent) // extent group 0 is committed
	testkit.Check(t, do(i, put(1, 0, fill(1, 4096))))
	testkit.Check(t, i.Allocate(1, []block.GroupIndex{1})) // never committed
	// An older allocation that was never written is simply allocated again.
	testkit.Check(t, i.Seal(3, 0))
	testkit.Check(t, i.Allocate(3, []block.GroupIndex{1}))
	if lost := i.Lost([]block.GroupIndex{1}); len(lost) != 0 {
		t.Fatalf("lost %v", lost)
	}
}

// Also B136: neighbouring blocks with and without space.
func TestH67NoSpaceOnOneMember(t *testing.T) {
	m := labFS(t)
	d := openDisk(t, m)
	i := newImage(t, d, volA, extent)
	testkit.Check(t, do(i, put(1, 64<<10, fill(1, 64<<10)))) // the middle is allocated
	full(t, m, d, 3*4096)
	w := put(2, 0, fill(2, extent))
	want(t, i.Write(w), block.ErrNoSpace)
	testkit.Check(t, d.Err())
	for off := int64(0); off < extent; off += 4096 {
		p := get(t, i, off, 4096)
		isAll(t, p, p[0])
		if old := off >= 64<<10 && off < 128<<10; p[0] != 2 && (old && p[0] != 1 || !old && p[0] != 0) {
			t.Fatalf("block at %d holds %d", off, p[0])
		}
	}
	testkit.Check(t, i.Sync())
	m.SetCapacity(vfstest.MemCapacity)
	testkit.Check(t, do(i, w))
	isAll(t, get(t, i, 0, extent), 2)
}

// full leaves room for left bytes and no more.
func full(t *testing.T, m *vfstest.Mem, d *Disk, left int64) {
	t.Helper()
	u, err := d.Usage()
	testkit.Check(t, err)
	m.SetCapacity(u.Capacity - u.Available + left)
	_, err = d.Usage()
	testkit.Check(t, err)
}

// An image's usage equals the data written, and falls after a trim.
func TestUsed(t *testing.T) {
	d := openDisk(t, labFS(t))
	i := newImage(t, d, volA, 20*extent)
	newImage(t, d, volB, extent)
	testkit.Check(t, do(i, put(1, 0, fill(1, 128<<10))))
	if u := d.used(); len(u) != 2 || u[volA] != 128<<10 || u[volB] != 0 {
		t.Errorf("%v", u)
	}
	testkit.Check(t, do(i, erase(block.OpTrim, false, 0, 64<<10)))
	if u := d.used(); u[volA] != 64<<10 {
		t.Errorf("after a trim %v", u)
	}
}

func TestH68FullAndFreeAgain(t *testing.T) {
	m := labFS(t)
	d := openDisk(t, m, func(c *Config) { c.Reserve = 1 << 20 })
	i := newImage(t, d, volA, 20*extent)
	testkit.Check(t, do(i, put(1, 0, fill(1, 128<<10))))
	testkit.Check(t, do(i, erase(block.OpZero, true, extent, 64<<10)))
	u, err := d.Usage()
	testkit.Check(t, err)
	m.SetCapacity(u.Capacity - u.Available + 1<<20 + 8192) // room for two blocks before the reserve
	if u, err = d.Usage(); err != nil || u.Available != 8192 {
		t.Fatalf("usage %+v, %v", u, err)
	}

	one := put(2, 2*extent+100*512, fill(1, 4096)) // touches two blocks
	testkit.Check(t, i.Reserve(one))
	want(t, i.Reserve(put(2, 3*extent, fill(1, 512))), block.ErrNoSpace)
	i.Release(one)
	testkit.Check(t, i.Reserve(one))
	i.Release(one)
	want(t, i.Reserve(put(2, 3*extent, fill(1, 8193))), block.ErrNoSpace)
	m.SetCapacity(4096) // another program filled the disk
	want(t, i.Reserve(put(2, 3*extent, fill(1, 512))), block.ErrNoSpace)
	want(t, i.Allocate(1, []block.GroupIndex{1}), block.ErrNoSpace)

	// Overwriting data or allocated zeros works, and so does setting a region's first dirty bit.
	testkit.Check(t, do(i, put(3, 0, fill(2, 128<<10))))
	testkit.Check(t, do(i, put(3, extent, fill(2, 64<<10))))
	testkit.Check(t, do(i, erase(block.OpZero, true, 0, 4096)))
	want(t, do(i, put(3, 64<<10, fill(2, 128<<10))), block.ErrNoSpace)
	// So does whatever frees space, with no credit left.
	testkit.Check(t, do(i, erase(block.OpTrim, false, 0, 16*extent)))
	testkit.Check(t, do(i, erase(block.OpZero, false, 512, 1024)))
	testkit.Check(t, i.Sync())
	m.SetCapacity(1 << 40)
	testkit.Check(t, do(i, put(4, 3*extent, fill(3, 4096))))
	if held := d.device.Space.Held(); held != 0 {
		t.Fatalf("%d bytes of credit were never given back", held)
	}
	testkit.Check(t, d.Err())
}

// An unwritable disk is unusable. A full one is usable, since overwrites and trims work.
func TestOpenOfADiskThatTakesNoFile(t *testing.T) {
	fs, rules := inject(t, labFS(t))
	testkit.Check(t, rules.Add("open .scratch #1 eio"))
	_, err := Open(fs, labConfig())
	want(t, err, block.ErrIO)
	testkit.Check(t, rules.Add("open .scratch #1 enospc"))
	openDisk(t, fs)
}

// Opening an image may block on a hung disk. That must not block the check of other images or its
// callers.
func TestCheckDoesNotWaitForAnOpen(t *testing.T) {
	m := labFS(t)
	d := openDisk(t, m)
	newImage(t, d, volA, extent)
	testkit.Check(t, d.Close())
	reached, release := make(chan struct{}), make(chan struct{})
	d = openDisk(t, vfstest.Inject(m, func(op vfstest.Op) error {
		if op.Kind == "datasync" && op.Name == index.FileName {
			close(reached)
			<-release
		}
		return nil
	}))
	opened := make(chan error)
	go func() { _, err := d.Image(volA); opened <- err }()
	<-reached
	checked := make(chan error, 1)
	go func() { checked <- d.Check() }()
	select {
	case err := <-checked:
		testkit.Check(t, err)
	case <-time.After(10 * time.Second):
		t.Error("Check waits for the image that is being opened")
	}
	close(release)
	testkit.Check(t, <-opened)
}

func TestH69StrangerOnTheDisk(t *testing.T) {
	replaceFile := func(t *testing.T, m *vfstest.Mem, dir, name string) {
		d, err := m.OpenDir(dir)
		testkit.Check(t, err)
		p, err := vfs.ReadFile(d, name, 1<<30)
		testkit.Check(t, err)
		testkit.Check(t, vfs.Replace(d, name, p))
	}
	volume := "/disk/volumes/" + volA.String()
	for name, strange := range map[string]func(t *testing.T, m *vfstest.Mem){
		"another mount":        func(_ *testing.T, m *vfstest.Mem) { m.Remount() },
		"gabion.json replaced": func(t *testing.T, m *vfstest.Mem) { replaceFile(t, m, "/disk", device.DiskFile) },
		"head.idx replaced":    func(t *testing.T, m *vfstest.Mem) { replaceFile(t, m, volume, index.FileName) },
		"mount missing": func(t *testing.T, m *vfstest.Mem) {
			move(t, m, "/", "disk", "elsewhere")
			testkit.Check(t, m.MkdirAll("/disk"))
		},
		"path gone":             func(t *testing.T, m *vfstest.Mem) { move(t, m, "/", "disk", "elsewhere") },
		"volume directory gone": func(t *testing.T, m *vfstest.Mem) { move(t, m, "/disk/volumes", volA.String(), "x") },
		"head.img unlinked": func(t *testing.T, m *vfstest.Mem) {
			d, err := m.OpenDir(volume)
			testkit.Check(t, err)
			testkit.Check(t, d.Unlink(datafile.FileName))
		},
	} {
		t.Run(name, func(t *testing.T) {
			m := labFS(t)
			d := openDisk(t, m)
			i := newImage(t, d, volA, extent)
			testkit.Check(t, d.Check())
			strange(t, m)
			want(t, d.Check(), block.ErrIO)
			want(t, do(i, put(1, 0, fill(1, 512))), block.ErrIO)
		})
	}
	t.Run("nothing there when starting", func(t *testing.T) {
		m := labFS(t)
		move(t, m, "/", "disk", "elsewhere")
		_, err := Probe(m, "/disk")
		want(t, err, block.ErrNotFound)
		testkit.Check(t, m.MkdirAll("/disk"))
		_, err = Probe(m, "/disk")
		want(t, err, block.ErrNotFound)
		_, err = Open(m, labConfig())
		want(t, err, block.ErrNotFound)
	})
	t.Run("a foreign directory is never made a disk", func(t *testing.T) {
		m := labFS(t)
		_, err := Init(m, "/disk", labCluster, block.Geometry{ExtentSize: extent})
		want(t, err, block.ErrExists)
		testkit.Check(t, m.MkdirAll("/home/photos"))
		_, err = Init(m, "/home", labCluster, block.Geometry{ExtentSize: extent})
		want(t, err, block.ErrPrecondition)
		if !strings.Contains(err.Error(), "photos") {
			t.Fatalf("names nothing: %v", err)
		}
		testkit.Check(t, m.MkdirAll("/blank/lost+found"))
		_, err = Init(m, "/blank", labCluster, block.Geometry{ExtentSize: extent})
		testkit.Check(t, err)
	})
	t.Run("one identity twice", func(t *testing.T) {
		m := labFS(t)
		d := openDisk(t, m)
		testkit.Check(t, m.MkdirAll("/copy/volumes"))
		dir, err := m.OpenDir("/copy")
		testkit.Check(t, err)
		testkit.Check(t, vfs.Replace(dir, device.DiskFile, d.raw))
		twin := openDisk(t, m, func(c *Config) { c.Path = "/copy" })
		if twin.Incarnation().Since(d.Incarnation()) != block.Rebooted {
			t.Fatal("a copy of a disk claims to be its continuation")
		}
	})
}

func move(t *testing.T, m *vfstest.Mem, dir, from, to string) {
	t.Helper()
	d, err := m.OpenDir(dir)
	testkit.Check(t, err)
	testkit.Check(t, d.Rename(from, d, to))
}

func TestDiskOfAnotherClusterOrFormat(t *testing.T) {
	m := labFS(t)
	open := func(change func(*Config)) error {
		c := labConfig()
		change(&c)
		_, err := Open(m, c)
		return err
	}
	want(t, open(func(c *Config) { c.Cluster = block.ClusterID{UUID: block.UUID{9}} }), block.ErrPrecondition)
	want(t, open(func(c *Config) { c.Geometry.ExtentSize *= 2 }), block.ErrPrecondition)
	dir, err := m.OpenDir("/disk")
	testkit.Check(t, err)
	for content, target := range map[string]error{
		`{"type":"gabion-disk","format":2,"new":true}`: block.ErrFormat,
		`{"some":"json"}`:                   block.ErrFormat,
		``:                                  block.ErrCorrupt,
		`{"type":"gabion-disk","form`:       block.ErrCorrupt,
		`{"type":"gabion-disk","format":1}`: block.ErrCorrupt,
		fmt.Sprintf("%070000d", 0):          block.ErrFormat,
	} {
		testkit.Check(t, vfs.Replace(dir, device.DiskFile, []byte(content)))
		_, err := Probe(m, "/disk")
		want(t, err, target)
		want(t, open(func(*Config) {}), target)
		after, err := vfs.ReadFile(dir, device.DiskFile, 1<<20)
		testkit.Check(t, err)
		if string(after) != content {
			t.Fatal("a refused disk was touched")
		}
	}
}
