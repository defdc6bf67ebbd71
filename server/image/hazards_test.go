package image

import (
	"errors"
	"runtime"
	"strings"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

func TestH09NeighbouringSectors(t *testing.T) {
	for _, mode := range []Mode{Buffered, Direct} {
		t.Run(mode.String(), func(t *testing.T) {
			fs := vfstest.Inject(labFS(t), func(op vfstest.Op) error {
				if op.Kind == "write" {
					runtime.Gosched() // let the others in between a read and the write that belongs to it
				}
				return nil
			})
			i := newImage(t, openDisk(t, fs, func(c *Config) { c.Mode = mode }), volA, extent)
			const rounds = 200
			var clients sync.WaitGroup
			for s := range int64(8) {
				clients.Go(func() {
					for n := range rounds {
						if err := do(i, put(n, 4096+s*sectorSize, fill(byte(n+int(s)), sectorSize))); err != nil {
							t.Error(err)
						}
					}
				})
			}
			clients.Wait()
			for s := range int64(8) {
				isAll(t, get(t, i, 4096+s*sectorSize, sectorSize), byte(rounds-1+int(s)))
			}
		})
	}
}

func TestH19FsyncFailsOnce(t *testing.T) {
	for _, kind := range []string{"eio", "enospc"} { // a failed sync loses data, whatever the error
		t.Run(kind, func(t *testing.T) {
			m := labFS(t)
			fs, rules := inject(t, m)
			d := openDisk(t, fs)
			before := d.Incarnation()
			var volumes []*Image
			for n := range byte(10) {
				volumes = append(volumes, newImage(t, d, block.VolumeID{UUID: block.UUID{1, n}}, extent))
				testkit.Check(t, do(volumes[n], put(1, 0, fill(n, 4096))))
			}
			testkit.Check(t, rules.Add("datasync head.img #1 "+kind))
			syncs := d.Counters().Syncs
			want(t, volumes[3].Sync(), block.ErrIO)
			select {
			case <-d.Failed():
			default:
				t.Fatal("the instance lives on")
			}
			want(t, d.Err(), block.ErrIO)
			if errors.Is(d.Err(), block.ErrNoSpace) {
				t.Fatal("a write that waits for space would wait for ever")
			}
			// The next fdatasync would succeed, so it must never be issued.
			for _, i := range volumes {
				want(t, i.Sync(), block.ErrIO)
				want(t, do(i, put(2, 0, fill(9, 4096))), block.ErrIO)
				want(t, i.ReadAt(make([]byte, 512), 0), block.ErrIO)
				_, err := i.cached(put(2, 0, fill(9, 4096)))
				want(t, err, block.ErrIO)
			}
			if n := d.Counters().Syncs - syncs; n != 1 {
				t.Fatalf("%d syncs after one failed", n)
			}
			testkit.Check(t, d.Close())
			again := openDisk(t, fs)
			if c := again.Incarnation().Since(before); c != block.Rebooted {
				t.Fatalf("continuity %v after a failed sync", c)
			}
			if i := getImage(t, again, volumes[3].ID()); !i.Unflushed(allGroups(i)) {
				t.Fatal("what was written is not marked")
			}
		})
	}
}

// A failed sync during allocation consumes the kernel's error. A flush before the open instance
// ends must not succeed.
func TestH19FlushBesideAFailedAllocation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		flushed := make(chan error, 1)
		var i *Image
		armed := false
		fs := vfstest.Inject(labFS(t), func(op vfstest.Op) error {
			switch {
			case !armed:
			case op.Kind == "sync" && op.Name == datafile.FileName:
				return &vfs.OpError{Op: op.Kind, Name: op.Name, Kind: block.ErrIO}
			case op.Kind == "unlink" && op.Name == "disk.json":
				go func() { flushed <- i.Sync() }()
				synctest.Wait()
			}
			return nil
		})
		d := openDisk(t, fs)
		i = newImage(t, d, volA, 32*extent)
		testkit.Check(t, do(i, put(1, 0, fill(1, 4096))))
		_, err := i.source().Data.Raw.WriteAt(fill(0xee, 4096), 16*extent)
		testkit.Check(t, err)
		armed = true
		want(t, i.Allocate(1, []block.GroupIndex{1}), block.ErrIO)
		want(t, <-flushed, block.ErrIO)
		testkit.Check(t, d.Close())
	})
}

// Pages that a failed sync left in the cache are dropped, whichever process opens the image first.
func TestH19StaleCacheIsDropped(t *testing.T) {
	dropped := 0
	fs := vfstest.Inject(labFS(t), func(op vfstest.Op) error {
		if op.Kind == "evict" {
			dropped++
		}
		return nil
	})
	d := openDisk(t, fs)
	newImage(t, d, volA, extent)
	boot := func(c *Config) { c.Boot = block.UUID{0xbb} }
	restart := func(files int) {
		t.Helper()
		testkit.Check(t, d.Close())
		d = openDisk(t, fs, boot)
		dropped = 0
		getImage(t, d, volA)
		if dropped != files {
			t.Errorf("the cached pages of %d files were dropped, not of %d", dropped, files)
		}
	}
	restart(0) // a reboot leaves no cache
	restart(0)
	want(t, d.device.Fail(device.ErrSync), block.ErrIO)
	testkit.Check(t, d.Close())
	d = openDisk(t, fs, boot) // does not open the image
	restart(2)
	restart(2)
	boot = func(c *Config) { c.Boot = block.UUID{0xcc} }
	restart(0)
}

// The proof of continuity is removed before any caller sees the error.
func TestH19NobodyIsToldBeforeTheInstanceEnds(t *testing.T) {
	m := labFS(t)
	var d *Disk
	order := ""
	fs := vfstest.Inject(m, func(op vfstest.Op) error {
		switch {
		case op.Kind == "datasync" && op.Name == datafile.FileName:
			return &vfs.OpError{Op: op.Kind, Name: op.Name, Kind: block.ErrIO}
		case op.Kind == "unlink" && op.Name == "disk.json", op.Kind == "syncdir" && op.Name == "/state":
			if d != nil && d.Err() != nil {
				t.Error("the error was told first")
			}
			order += op.Kind + " "
		}
		return nil
	})
	d = openDisk(t, fs)
	order = ""
	i := newImage(t, d, volA, extent)
	want(t, i.Sync(), block.ErrIO)
	if order != "unlink syncdir " {
		t.Fatalf("the instance file: %q", order)
	}
}

func TestH24RemountIsNotContinuity(t *testing.T) {
	reboot := func(c *Config) { c.Boot = block.UUID{0xbb} }
	same := func(*Config) {}
	tests := map[string]struct {
		between func(t *testing.T, m *vfstest.Mem, rules *vfstest.Rules, d *Disk)
		config  func(*Config)
		want    block.Continuity
	}{
		"restart": {func(t *testing.T, _ *vfstest.Mem, _ *vfstest.Rules, d *Disk) { testkit.Check(t, d.Close()) }, same, block.Restarted},
		"kill":    {func(_ *testing.T, m *vfstest.Mem, _ *vfstest.Rules, _ *Disk) { m.Kill() }, same, block.Restarted},
		"reboot":  {func(t *testing.T, _ *vfstest.Mem, _ *vfstest.Rules, d *Disk) { testkit.Check(t, d.Close()) }, reboot, block.Rebooted},
		"remount": {func(t *testing.T, m *vfstest.Mem, _ *vfstest.Rules, d *Disk) {
			testkit.Check(t, d.Close())
			m.Remount()
		}, same, block.Rebooted},
		"no state": {func(t *testing.T, _ *vfstest.Mem, _ *vfstest.Rules, d *Disk) { testkit.Check(t, d.Close()) }, func(c *Config) { c.InstanceFile = "" }, block.Rebooted},
		"read error, then killed": {func(t *testing.T, m *vfstest.Mem, rules *vfstest.Rules, d *Disk) {
			testkit.Check(t, rules.Add("read head.img #1 eio"))
			i := getImage(t, d, volA)
			want(t, i.ReadAt(make([]byte, 4096), 0), block.ErrIO)
			testkit.Check(t, i.ReadAt(make([]byte, 4096), 0)) // the running instance goes on
			testkit.Check(t, d.Err())
			m.Kill()
		}, same, block.Rebooted},
		"write error, then killed": {func(t *testing.T, m *vfstest.Mem, rules *vfstest.Rules, d *Disk) {
			testkit.Check(t, rules.Add("write head.img #1 eio"))
			want(t, do(getImage(t, d, volA), put(2, 0, fill(1, 512))), block.ErrIO)
			want(t, d.Err(), block.ErrIO)
			m.Kill()
		}, same, block.Rebooted},
		"record error, then killed": {func(t *testing.T, m *vfstest.Mem, rules *vfstest.Rules, d *Disk) {
			testkit.Check(t, rules.Add("datasync head.idx #1 eio"))
			want(t, do(getImage(t, d, volA), put(2, region, fill(1, 512))), block.ErrIO)
			m.Kill()
		}, same, block.Rebooted},
		"error while opening": {func(t *testing.T, m *vfstest.Mem, rules *vfstest.Rules, _ *Disk) {
			m.Kill()
			testkit.Check(t, rules.Add("syncdir volumes #1 eio")) // reported once; a second open finds nothing wrong
			_, err := Open(vfstest.Inject(m, rules.Hook), labConfig())
			want(t, err, block.ErrIO)
		}, same, block.Rebooted},
		"recovered error while opening an image": {func(t *testing.T, m *vfstest.Mem, rules *vfstest.Rules, d *Disk) {
			testkit.Check(t, d.Close())
			fs := vfstest.Inject(m, rules.Hook)
			d, err := Open(fs, labConfig())
			testkit.Check(t, err)
			testkit.Check(t, rules.Add("read head.idx #1 eio"))
			getImage(t, d, volA)
			testkit.Check(t, d.Close())
		}, same, block.Rebooted},
		"damaged instance file": {func(t *testing.T, m *vfstest.Mem, _ *vfstest.Rules, d *Disk) {
			testkit.Check(t, d.Close())
			state, err := m.OpenDir("/state")
			testkit.Check(t, err)
			testkit.Check(t, vfs.Replace(state, "disk.json", []byte("{")))
		}, same, block.Rebooted},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			m := labFS(t)
			fs, rules := inject(t, m)
			d := openDisk(t, fs)
			testkit.Check(t, do(newImage(t, d, volA, extent), put(1, 0, fill(1, 4096))))
			before := d.Incarnation()
			test.between(t, m, rules, d)
			rules.Clear()
			if got := openDisk(t, fs, test.config).Incarnation().Since(before); got != test.want {
				t.Fatalf("continuity %v, want %v", got, test.want)
			}
		})
	}
}

func TestH25FirstWriteToNewFiles(t *testing.T) {
	m := labFS(t)
	d := openDisk(t, m)
	i := newImage(t, d, volA, 2*extent)
	testkit.Check(t, do(i, put(1, 0, fill(1, 4096)))) // a new image, after allocation
	testkit.Check(t, i.Sync())
	testkit.Check(t, do(i, put(2, extent+region, fill(2, 512)))) // a hole
	testkit.Check(t, i.Sync())
	testkit.Check(t, i.Grow(3*extent))
	testkit.Check(t, do(i, put(3, 3*extent-4096, fill(3, 4096)))) // what growth added
	testkit.Check(t, i.Sync())
	testkit.Check(t, do(i, put(4, 0, fill(4, 4096)))) // never flushed
	for seed := range uint64(50) {
		i := getImage(t, openDisk(t, m.Crash(seed)), volA)
		if lost := i.Lost([]block.GroupIndex{0}); i.Size() != 3*extent || len(lost) > 0 {
			t.Fatalf("seed %d: size %d, lost %v", seed, i.Size(), lost)
		}
		isAll(t, get(t, i, extent+region, 512), 2)
		isAll(t, get(t, i, extent+region+512, 512), 0)
		isAll(t, get(t, i, 3*extent-4096, 4096), 3)
		for s := int64(0); s < 4096; s += sectorSize {
			if p := get(t, i, s, sectorSize); p[0] != 1 && p[0] != 4 {
				t.Fatalf("seed %d: sector %d is %d", seed, s/sectorSize, p[0])
			}
		}
	}
}

func TestH26TornRecordEverywhere(t *testing.T) {
	m := labFS(t)
	d := openDisk(t, m)
	i := newImage(t, d, volA, 4*extent)
	for e := range int64(4) {
		testkit.Check(t, do(i, put(1, e*extent, fill(byte(e+1), 4096))))
	}
	testkit.Check(t, i.Sync())
	testkit.Check(t, i.ClearDirtyBits(1, true))
	newest := func(e block.ExtentIndex) int64 {
		return i.storedRecord(t, e).Offset()
	}
	torn, both := newest(1), newest(2)
	testkit.Check(t, d.Close())

	scribble(t, m, torn) // the newer slot of extent 1
	scribble(t, m, both) // both slots of extent 2
	scribble(t, m, otherSlot(both))
	d = openDisk(t, m)
	i = getImage(t, d, volA)
	if lost := i.Lost([]block.GroupIndex{0}); len(lost) != 1 || lost[0] != 2 {
		t.Fatalf("lost %v, want extent 2 alone", lost)
	}
	for _, e := range []int64{0, 1, 3} {
		isAll(t, get(t, i, e*extent, 4096), byte(e+1))
	}
	want(t, i.ReadAt(make([]byte, 512), 2*extent), block.ErrCorrupt)
	want(t, do(i, put(1, 2*extent, fill(1, 512))), block.ErrPrecondition)
	want(t, i.Allocate(1, []block.GroupIndex{0}), block.ErrPrecondition) // it may stand for data
	// The damaged slot may have held any dirty bit.
	if behind, unflushed := dirtyExtentsOf(i, 1); behind != ^uint64(0) || unflushed != ^uint64(0) {
		t.Fatalf("marks %x %x after damage", behind, unflushed)
	}
	if b, u := dirtyExtentsOf(i, 0); b|u != 0 {
		t.Fatalf("an undamaged record has marks %x %x", b, u)
	}
	// If the header is torn, the older header is used.
	testkit.Check(t, i.Seal(2, 0))
	testkit.Check(t, i.Seal(3, 0))
	last := i.handle.Headers.Current().Offset()
	testkit.Check(t, d.Close())
	scribble(t, m, last)
	d = openDisk(t, m)
	if i = getImage(t, d, volA); i.Generation() != 2 {
		t.Fatalf("generation %d after the seal at 3 was torn", i.Generation())
	}
	// The record heals with its next write.
	testkit.Check(t, i.Sync())
	testkit.Check(t, i.ClearDirtyBits(9, true))
	testkit.Check(t, d.Close())
	i = getImage(t, openDisk(t, m), volA)
	if i.Unflushed(allGroups(i)) {
		t.Fatal("still marked")
	}
}

// badPage is a page that cannot be read while it is bad, nor a part of it be written. A write of
// all of it makes it good.
func badPage(fs vfs.FS, name string, at int64) (_ vfs.FS, bad *bool) {
	bad = new(bool)
	return vfstest.Inject(fs, func(op vfstest.Op) error {
		end := op.Offset + op.Length
		writes := strings.HasSuffix(op.Kind, "write")
		switch {
		case !*bad || op.Name != name || !writes && !strings.HasSuffix(op.Kind, "read") || end <= at || op.Offset >= at+grain:
			return nil
		case writes && op.Offset <= at && end >= at+grain:
			*bad = false
			return nil
		}
		return &vfs.OpError{Op: op.Kind, Name: op.Name, Kind: block.ErrIO}
	}), bad
}

// H26 on a hard disk, where a torn sector is one that cannot be read: one of each page, as the
// image is opened and later.
func TestH26UnreadableSector(t *testing.T) {
	for _, at := range []int64{0, index.PageSize, headerSize, headerSize + index.PageSize} {
		fs, bad := badPage(labFS(t), index.FileName, at)
		d := openDisk(t, fs)
		i := newImage(t, d, volA, extent)
		testkit.Check(t, do(i, put(1, 0, fill(1, 4096))))
		testkit.Check(t, i.Sync())
		testkit.Check(t, i.ClearDirtyBits(1, true)) // now no record is in memory
		for range 2 {
			*bad = true
			testkit.Check(t, i.Seal(i.Generation()+1, 0))
			testkit.Check(t, i.Seal(i.Generation()+1, 0))
			testkit.Check(t, do(i, put(2, region, fill(2, 4096))))
			isAll(t, get(t, i, 0, 4096), 1)
			*bad = true
			testkit.Check(t, d.Close())
			d = openDisk(t, fs)
			i = getImage(t, d, volA)
		}
		testkit.Check(t, d.Close())
	}
}

// A partial write to an unreadable block fails, but does not fail the disk for all its volumes.
func TestPartOfAnUnreadableBlock(t *testing.T) {
	for _, mode := range []Mode{Buffered, Direct} {
		fs, bad := badPage(labFS(t), datafile.FileName, 4096)
		d := openDisk(t, fs, func(c *Config) { c.Mode = mode })
		i := newImage(t, d, volA, extent)
		testkit.Check(t, do(i, put(1, 0, fill(1, 8192))))
		*bad = true
		want(t, do(i, put(2, 6144, fill(2, 512))), block.ErrCorrupt)
		want(t, do(i, put(2, 0, fill(2, 6144))), block.ErrCorrupt)
		testkit.Check(t, do(i, put(3, 512, fill(3, 512))))
		testkit.Check(t, do(i, put(3, 4096, fill(3, 4096)))) // as a whole it can
		testkit.Check(t, do(i, put(4, 6144, fill(4, 512))))
		testkit.Check(t, d.Err())
	}
}

// otherSlot is the place of the same record's other slot.
func otherSlot(off int64) int64 {
	if (off-headerSize)%groupSize < index.PageSize {
		return off + index.PageSize
	}
	return off - index.PageSize
}

// scribble damages some bytes of volume A's index.
func scribble(t *testing.T, m *vfstest.Mem, off int64) {
	t.Helper()
	dir, err := m.OpenDir("/disk/volumes/" + volA.String())
	testkit.Check(t, err)
	f, err := dir.Open(index.FileName, 0)
	testkit.Check(t, err)
	_, err = f.WriteAt([]byte("torn"), off+20)
	testkit.Check(t, err)
	testkit.Check(t, f.Close())
}

func TestH27RecordBeforeData(t *testing.T) {
	m := labFS(t)
	checked := 0
	var lab *Image
	fs := vfstest.Inject(m, func(op vfstest.Op) error {
		changes := op.Kind == "write" || op.Kind == "punch" || op.Kind == "zero"
		if op.Name != datafile.FileName || !changes {
			return nil
		}
		checked++
		// The range's dirty bits must already be durable.
		i := getImage(t, openDisk(t, m.Crash(0)), volA)
		for e := i.handle.Index.ExtentAt(op.Offset); e <= i.handle.Index.ExtentAt(op.Offset+op.Length-1); e++ {
			behind, unflushed := dirtyExtentsOf(i, e)
			if need := i.handle.Index.Geometry.Regions(e, op.Offset, op.Length); need&^(behind&unflushed) != 0 {
				t.Errorf("%v of %d bytes at %d: extent %d needs %x, has %x and %x", op.Kind, op.Length, op.Offset, e, need, behind, unflushed)
			}
		}
		return nil
	})
	lab = newImage(t, openDisk(t, fs), volA, 4*extent)
	for n, w := range []*block.IO{
		put(1, 0, fill(1, 512)),
		put(2, region-512, fill(1, 1024)),
		put(3, extent-4096, fill(1, 2*extent)),
		erase(block.OpTrim, false, region*7, 17<<10),
		erase(block.OpZero, true, 3*extent+region*9, region),
		erase(block.OpZero, false, 3*extent, 512),
	} {
		if done, err := lab.cached(w); done || err != nil {
			t.Fatalf("%d: an unmarked region was written in line: %v", n, err)
		}
		testkit.Check(t, do(lab, w))
	}
	if checked < 5 { // the last one finds a hole
		t.Fatalf("only %d writes seen", checked)
	}
}

func TestH28ClearRacesWithAWrite(t *testing.T) {
	m := labFS(t)
	held, release := make(chan struct{}), make(chan struct{})
	hold := false
	fs := vfstest.Inject(m, func(op vfstest.Op) error {
		if hold && op.Kind == "write" && op.Name == datafile.FileName {
			close(held)
			<-release
		}
		return nil
	})
	i := newImage(t, openDisk(t, fs), volA, 3*extent)
	marked := func(e block.ExtentIndex) bool { b, u := dirtyExtentsOf(i, e); return b&u != 0 }

	for e := range int64(3) {
		testkit.Check(t, do(i, put(90, e*extent, fill(1, 512))))
	}
	testkit.Check(t, i.ClearDirtyBits(90, true))
	if !marked(0) {
		t.Fatal("cleared what no sync has covered")
	}
	testkit.Check(t, i.Sync())
	testkit.Check(t, do(i, put(91, 0, fill(2, 512)))) // overtakes the clear in extent 0
	hold = true
	write := make(chan error)
	go func() { write <- i.Write(put(89, extent, fill(2, 512))) }() // in flight in extent 1, an old number
	<-held
	testkit.Check(t, i.ClearDirtyBits(90, true))
	if !marked(0) || !marked(1) || marked(2) {
		t.Fatalf("marked: %v %v %v; want the overtaken and the running one", marked(0), marked(1), marked(2))
	}
	hold = false
	close(release)
	testkit.Check(t, <-write)
	testkit.Check(t, i.ClearDirtyBits(91, true))
	if !marked(0) || !marked(1) {
		t.Fatal("cleared after a sync that did not cover the write")
	}
	// After a power cut now, unsynced regions are still dirty.
	clone := getImage(t, openDisk(t, m.Crash(1)), volA)
	if b, u := dirtyExtentsOf(clone, 0); b&u&1 == 0 {
		t.Fatal("an unsynced write is not marked on the disk")
	}
	testkit.Check(t, i.Sync())
	testkit.Check(t, i.ClearDirtyBits(91, false))
	if b, u := dirtyExtentsOf(i, 0); b == 0 || u != 0 {
		t.Fatalf("cleared only unflushed: behind %x, unflushed %x", b, u)
	}
	// Synced here, but the flush that the clear stands for did not cover it everywhere.
	testkit.Check(t, do(i, put(92, 0, fill(3, 512))))
	testkit.Check(t, i.Sync())
	testkit.Check(t, i.ClearDirtyBits(91, true))
	if !marked(0) {
		t.Fatal("cleared beyond upto")
	}
	// A new generation counts its own sequences.
	testkit.Check(t, i.Seal(2, 0))
	testkit.Check(t, i.ClearDirtyBits(0, true))
	if b, u := dirtyExtentsOf(i, 0); b|u != 0 || i.Unflushed(allGroups(i)) {
		t.Fatal("older generations' writes stay marked")
	}
	testkit.Check(t, i.ClearDirtyBits(0, true))
}
