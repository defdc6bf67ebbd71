package image

import (
	"bytes"
	"context"
	"errors"
	"math/rand/v2"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// into describes a clone of all extent groups of an image.
func into(i *Image, volume block.VolumeID, g block.Generation) block.Clone {
	return block.Clone{Volume: volume, Name: "copy", Size: i.Size(), Generation: g, ExtentGroups: allGroups(i)}
}

func names(t testing.TB, d *Disk) (list []string) {
	t.Helper()
	entries, err := d.device.Volumes.ReadDir()
	testkit.Check(t, err)
	for _, e := range entries {
		list = append(list, e.Name)
	}
	return list
}

// A clone has the source's content at the clone point, despite writes before it is finished.
// Afterwards the two are independent.
func TestCut(t *testing.T) {
	d := openDisk(t, labFS(t))
	i := newImage(t, d, volA, 40*extent-4096)
	testkit.Check(t, i.Allocate(1, []block.GroupIndex{1}))
	testkit.Check(t, do(i, put(1, 0, fill(1, 3*extent))))
	testkit.Check(t, do(i, put(2, 20*extent, fill(2, extent))))
	testkit.Check(t, i.Sync())
	testkit.Check(t, i.ClearDirtyBits(2, true))
	testkit.Check(t, do(i, put(3, 20*extent, fill(3, 4096))))
	c := into(i, volB, 7)
	c.Size += 8192
	testkit.Check(t, i.StartClone(c))

	testkit.Check(t, do(i, put(4, region-512, fill(4, 1024))))
	testkit.Check(t, do(i, erase(block.OpTrim, false, extent, extent)))
	testkit.Check(t, do(i, erase(block.OpZero, true, 2*extent, 512)))
	testkit.Check(t, i.Allocate(1, []block.GroupIndex{2}))
	testkit.Check(t, do(i, put(5, 33*extent, fill(5, 4096))))
	testkit.Check(t, i.Settle(1, nil, []block.GroupIndex{1}))
	testkit.Check(t, i.Grow(41*extent))
	testkit.Check(t, do(i, put(6, 40*extent-8192, fill(6, 8192))))
	testkit.Check(t, i.FinishClone(t.Context(), volB))
	testkit.Check(t, i.FinishClone(t.Context(), volB)) // the answer was lost

	b := getImage(t, d, volB)
	if b.Size() != c.Size || b.Generation() != 7 || b.Content() != 7 {
		t.Errorf("size %d, generation %d, content %d", b.Size(), b.Generation(), b.Content())
	}
	if desc, ok := b.Description(); !ok || desc.Name != "copy" || desc.Size != c.Size {
		t.Errorf("described as %+v", desc)
	}
	isAll(t, get(t, b, 0, 3*extent), 1)
	isAll(t, get(t, b, 3*extent, 17*extent), 0)
	isAll(t, get(t, b, 20*extent, 4096), 3)
	isAll(t, get(t, b, 20*extent+4096, extent-4096), 2)
	isAll(t, get(t, b, 21*extent, 11*extent), 0)
	if lost := b.Lost([]block.GroupIndex{0, 1, 2}); len(lost) != 9 || lost[0] != 32 {
		t.Errorf("missing are %v", lost)
	}
	if m := b.Behind(); len(m) != 1 || m[0] != (block.DirtyExtent{Extent: 20, Regions: 1}) || b.Unflushed(allGroups(b)) {
		t.Errorf("marked are %v", m)
	}
	testkit.Check(t, b.Seal(8, 7))
	testkit.Check(t, do(b, put(1, 0, fill(9, 4096))))
	isAll(t, get(t, i, 0, region-512), 1)
	isAll(t, get(t, i, region-512, 1024), 4)
	testkit.Check(t, d.Quarantine(volA, "deleted"))
	testkit.Check(t, d.Purge(volA))
	isAll(t, get(t, b, 4096, extent), 1)
	if list := names(t, d); len(list) != 1 {
		t.Errorf("left: %q", list)
	}
}

// An aborted clone leaves no files and does not affect writers.
func TestCutEnds(t *testing.T) {
	for name, c := range map[string]struct {
		end  func(t *testing.T, i *Image)
		want error
	}{
		"given up":   {func(_ *testing.T, i *Image) { i.AbortClone(volB) }, block.ErrStale},
		"sealed":     {func(t *testing.T, i *Image) { testkit.Check(t, i.Seal(1, 0)) }, block.ErrStale},
		"another":    {func(t *testing.T, i *Image) { testkit.Check(t, i.StartClone(into(i, volC, 1))) }, block.ErrStale},
		"never was":  {func(_ *testing.T, i *Image) { i.AbortClone(volB); i.RemoveClones() }, block.ErrStale},
		"other name": {func(t *testing.T, i *Image) { i.AbortClone(volC) }, nil},
	} {
		t.Run(name, func(t *testing.T) {
			d := openDisk(t, labFS(t))
			i := newImage(t, d, volA, extent)
			testkit.Check(t, do(i, put(1, 0, fill(1, 4096))))
			testkit.Check(t, i.StartClone(into(i, volB, 1)))
			c.end(t, i)
			testkit.Check(t, do(i, put(2, 0, fill(2, 4096))))
			if err := i.FinishClone(t.Context(), volB); !errors.Is(err, c.want) {
				t.Errorf("it ended with %v", err)
			}
			i.AbortClone(volC)
			i.RemoveClones()
			if list := names(t, d); len(list) != len(d.Images()) || (len(list) == 2) != (c.want == nil) {
				t.Errorf("left: %q", list)
			}
		})
	}
}

// A reflink failure aborts the clone. The write that needed the reflink and the open instance are
// unaffected.
func TestCutFails(t *testing.T) {
	for rule, want := range map[string]error{
		"clone head.img #2+ enospc":      block.ErrNoSpace,
		"clone head.img #2+ eio":         block.ErrIO,
		"clone head.img #2+ unsupported": block.ErrUnsupported,
	} {
		t.Run(rule, func(t *testing.T) {
			fs, rules := inject(t, labFS(t))
			d := openDisk(t, fs)
			i := newImage(t, d, volA, 4*extent)
			testkit.Check(t, do(i, put(1, 0, fill(1, 4*extent))))
			testkit.Check(t, i.StartClone(into(i, volB, 1)))
			testkit.Check(t, do(i, put(2, 0, fill(2, 4096))))
			testkit.Check(t, rules.Add(rule))
			testkit.Check(t, do(i, put(3, 4096, fill(3, 4096))))
			testkit.Check(t, do(i, put(3, 8192, fill(3, 4096))))
			if err := i.FinishClone(t.Context(), volB); !errors.Is(err, want) {
				t.Errorf("it ended with %v", err)
			}
			if err := i.FinishClone(t.Context(), volB); !errors.Is(err, block.ErrStale) {
				t.Errorf("then it is %v", err)
			}
			if list := names(t, d); len(list) != 1 {
				t.Errorf("left: %q", list)
			}
			testkit.Check(t, d.Err())
			isAll(t, get(t, i, 4*extent-4096, 4096), 1)
		})
	}
}

// A later attempt replaces what an earlier one left, and not the other way round.
func TestCutAgain(t *testing.T) {
	d := openDisk(t, labFS(t))
	i := newImage(t, d, volA, extent)
	for n := range byte(3) {
		testkit.Check(t, do(i, put(1, 0, fill(n+1, 4096))))
		testkit.Check(t, i.StartClone(into(i, volB, block.Generation(n)+4)))
		testkit.Check(t, i.FinishClone(t.Context(), volB))
		isAll(t, get(t, getImage(t, d, volB), 0, 4096), n+1)
	}
	testkit.Check(t, i.StartClone(into(i, volB, 6)))
	want(t, i.FinishClone(t.Context(), volB), block.ErrStale)
	isAll(t, get(t, getImage(t, d, volB), 0, 4096), 3)
	if list := d.Quarantined(); len(list) > 0 {
		t.Errorf("in quarantine: %v", list)
	}
}

// Finishing a clone blocks neither writes nor seals. Close waits only for the current disk
// operation.
func TestCutHoldsNobodyUp(t *testing.T) {
	for name, end := range map[string]func(t *testing.T, d *Disk, i *Image){
		"seal": func(t *testing.T, _ *Disk, i *Image) { testkit.Check(t, i.Seal(2, 0)) },
		"close": func(_ *testing.T, d *Disk, i *Image) {
			go d.Close()
			for i.handle.Enter() == nil { // until it waits
				i.handle.Leave()
				runtime.Gosched()
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			held, release := make(chan struct{}), make(chan struct{})
			var armed atomic.Bool
			d := openDisk(t, vfstest.Inject(labFS(t), func(op vfstest.Op) error {
				if op.Kind == "sync" && op.Name == datafile.FileName && armed.Load() {
					close(held)
					<-release
				}
				return nil
			}))
			i := newImage(t, d, volA, extent)
			testkit.Check(t, do(i, put(1, 0, fill(1, 4096))))
			testkit.Check(t, i.StartClone(into(i, volB, 1)))
			armed.Store(true)
			finished := make(chan error)
			go func() { finished <- i.FinishClone(t.Context(), volB) }()
			<-held
			testkit.Check(t, do(i, put(2, 0, fill(2, 4096))))
			end(t, d, i)
			close(release)
			if err := <-finished; !errors.Is(err, block.ErrStale) && !errors.Is(err, block.ErrShutdown) {
				t.Errorf("it ended with %v", err)
			}
			if slices.Contains(d.Images(), volB) {
				t.Error("there is a new volume")
			}
		})
	}
}

func TestCutIsRefused(t *testing.T) {
	d := openDisk(t, labFS(t))
	i := newImage(t, d, volA, 2*extent)
	testkit.Check(t, do(i, put(1, 0, fill(1, 4096))))
	for name, change := range map[string]func(*block.Clone){
		"itself":        func(c *block.Clone) { c.Volume = volA },
		"no volume":     func(c *block.Clone) { c.Volume = block.VolumeID{} },
		"smaller":       func(c *block.Clone) { c.Size -= 4096 },
		"no generation": func(c *block.Clone) { c.Generation = 0 },
		"foreign run":   func(c *block.Clone) { c.ExtentGroups = []block.GroupIndex{1} },
	} {
		c := into(i, volB, 1)
		change(&c)
		if err := i.StartClone(c); !errors.Is(err, block.ErrInvalid) {
			t.Errorf("%s: %v", name, err)
		}
	}
	running := index.Access{Off: 0, Length: 4096, Seq: 2}
	if state, _ := i.handle.Index.Begin(&running); state != index.Ready {
		t.Fatal(state)
	}
	want(t, i.StartClone(into(i, volB, 1)), block.ErrUnavailable)
	i.handle.Index.Finish(&running)
	testkit.Check(t, i.StartClone(into(i, volB, 1)))
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	want(t, i.FinishClone(ctx, volB), block.ErrUnavailable)
	testkit.Check(t, i.FinishClone(t.Context(), volB)) // it went on
}

// On a full disk, overwriting shared blocks needs space and is refused before it starts. A trim
// still frees space.
func TestCutFillsTheDisk(t *testing.T) {
	fs := labFS(t)
	d := openDisk(t, fs)
	i := newImage(t, d, volA, extent)
	testkit.Check(t, do(i, put(1, 0, fill(1, extent))))
	testkit.Check(t, i.StartClone(into(i, volB, 1)))
	testkit.Check(t, i.FinishClone(t.Context(), volB))
	fs.SetCapacity(0)
	testkit.Must(d.Usage()) // refreshes the estimate
	want(t, i.Reserve(put(2, 0, fill(2, 4096))), block.ErrNoSpace)
	testkit.Check(t, do(i, erase(block.OpTrim, false, 0, 4096)))
	isAll(t, get(t, i, 0, 4096), 0)
	isAll(t, get(t, getImage(t, d, volB), 0, extent), 1)
	testkit.Check(t, d.Quarantine(volB, "deleted"))
	testkit.Check(t, d.Purge(volB))
	testkit.Check(t, i.Reserve(put(3, 4096, fill(3, 4096))))
}

// Clones are created during concurrent writes, trims and zero writes. Each must have exactly the
// content at its clone point (H58, H59).
func TestCutUnderWrites(t *testing.T) {
	cutUnderWrites(t, openDisk(t, labFS(t)), 6)
}

func cutUnderWrites(t *testing.T, d *Disk, rounds int) {
	const size, writers = 17 * extent, 4
	i := newImage(t, d, volA, size)
	testkit.Check(t, i.Allocate(1, []block.GroupIndex{1}))
	oracle := make([]byte, size)
	var moment sync.RWMutex // writers hold it shared, so none is active at a clone point
	stop := make(chan struct{})
	var wg sync.WaitGroup
	defer wg.Wait()
	defer close(stop)
	for n := range int64(writers) {
		wg.Go(func() { // each has every 4th block
			rng := rand.New(rand.NewPCG(uint64(n), 1))
			for seq := 1; ; seq++ {
				select {
				case <-stop:
					return
				default:
				}
				at := (rng.Int64N(size/4096/writers)*writers + n) * 4096
				w := put(seq, at, fill(byte(rng.IntN(255)+1), 4096))
				if k := rng.IntN(4); k < 2 {
					w = erase([]block.Op{block.OpTrim, block.OpZero}[k], k == 1, at, 4096)
				}
				moment.RLock()
				err := do(i, w)
				if w.Op == block.OpWrite {
					copy(oracle[at:], w.Data)
				} else {
					clear(oracle[at : at+4096])
				}
				moment.RUnlock()
				if err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	for n := range rounds {
		volume := block.VolumeID{UUID: block.UUID{0xd, byte(n)}}
		moment.Lock()
		err := i.StartClone(into(i, volume, block.Generation(n)+1))
		before := bytes.Clone(oracle)
		moment.Unlock()
		testkit.Check(t, err)
		testkit.Check(t, i.FinishClone(t.Context(), volume))
		b := getImage(t, d, volume)
		if !bytes.Equal(get(t, b, 0, size), before) {
			t.Fatalf("cut %d has something else than the volume had", n)
		}
		if n%3 > 0 { // in any order
			gone := block.VolumeID{UUID: block.UUID{0xd, byte(n - n%3*n%2)}}
			if _, err := d.Image(gone); err == nil {
				testkit.Check(t, d.Quarantine(gone, "deleted"))
				testkit.Check(t, d.Purge(gone))
			}
		}
	}
}

// Of two concurrent clones, the replaced one must not become a volume, because writes no longer
// preserve blocks for it.
func TestTwoCutsAtOnce(t *testing.T) {
	held, release := make(chan struct{}), make(chan struct{})
	var armed atomic.Bool
	d := openDisk(t, vfstest.Inject(labFS(t), func(op vfstest.Op) error {
		if op.Kind == "truncate" && op.Name == datafile.FileName && armed.CompareAndSwap(true, false) {
			close(held)
			<-release
		}
		return nil
	}))
	i := newImage(t, d, volA, extent)
	testkit.Check(t, do(i, put(1, 0, fill(1, extent))))
	armed.Store(true)
	first := make(chan error)
	go func() { first <- i.StartClone(into(i, volC, 1)) }()
	<-held
	testkit.Check(t, i.StartClone(into(i, volB, 1)))
	close(release)
	testkit.Check(t, <-first)
	testkit.Check(t, do(i, put(2, 0, fill(2, extent))))
	if i.FinishClone(t.Context(), volB) == nil {
		isAll(t, get(t, getImage(t, d, volB), 0, extent), 1)
	}
}

// Allocated blocks can be overwritten on a full disk. A clone in progress must not make such a
// write fail after its reservation succeeded.
func TestH67OverwriteBesideACut(t *testing.T) {
	fs := labFS(t)
	d := openDisk(t, fs)
	i := newImage(t, d, volA, extent)
	testkit.Check(t, do(i, put(1, 0, fill(1, extent))))
	testkit.Check(t, i.StartClone(into(i, volB, 1)))
	fs.SetCapacity(0)
	testkit.Must(d.Usage()) // refreshes the estimate
	w := put(2, 0, fill(2, 4096))
	if err := i.Reserve(w); err != nil { // acceptable: refused before any replica is written
		want(t, err, block.ErrNoSpace)
		return
	}
	testkit.Check(t, i.Write(w))
}

// Any failing sync ends the instance: a device that failed to empty its cache may have lost what
// other files wrote.
func TestSyncOfANewVolumeFails(t *testing.T) {
	fs, rules := inject(t, labFS(t))
	d := openDisk(t, fs)
	i := newImage(t, d, volA, extent)
	testkit.Check(t, do(i, put(1, 0, fill(1, extent))))
	testkit.Check(t, i.StartClone(into(i, volB, 1)))
	testkit.Check(t, rules.Add("sync head.img #1 eio"))
	want(t, i.FinishClone(t.Context(), volB), block.ErrIO)
	want(t, d.Err(), block.ErrIO)
}

// A server that was restarted while its disk was full makes snapshots again as soon as there is
// space.
func TestDiskOpenedWhileFull(t *testing.T) {
	fs := labFS(t)
	d := openDisk(t, fs)
	testkit.Check(t, do(newImage(t, d, volA, extent), put(1, 0, fill(1, 4096))))
	testkit.Check(t, d.Close())
	hooked, rules := inject(t, fs)
	testkit.Check(t, rules.Add("clone .scratch #1 enospc"))
	d = openDisk(t, hooked)
	i := getImage(t, d, volA) // and now there is space
	testkit.Check(t, i.StartClone(into(i, volB, 1)))
}

// After a failed sync of the source, the kernel has marked the unwritten pages clean and reported
// the error once. Until the open instance ends (delayed here by a slow file removal), a clone
// shares the stale blocks on the device, and must not become a volume.
func TestH19CutBesideAFailedSync(t *testing.T) {
	held, release := make(chan struct{}), make(chan struct{})
	var failing atomic.Bool
	d := openDisk(t, vfstest.Inject(labFS(t), func(op vfstest.Op) error {
		switch {
		case op.Kind == "datasync" && op.Name == datafile.FileName && failing.Load():
			return &vfstest.Short{Err: block.ErrIO}
		case op.Kind == "unlink" && op.Name == "disk.json" && failing.CompareAndSwap(true, false):
			close(held)
			<-release
		}
		return nil
	}))
	i := newImage(t, d, volA, extent)
	testkit.Check(t, do(i, put(1, 0, fill(1, 4096))))
	testkit.Check(t, i.StartClone(into(i, volB, 1)))
	failing.Store(true)
	synced := make(chan error)
	go func() { synced <- i.Sync() }()
	<-held
	finished := make(chan error)
	go func() { finished <- i.FinishClone(t.Context(), volB) }()
	select {
	case err := <-finished:
		t.Errorf("FinishClone beside the failed sync: %v", err)
		close(release)
	case <-time.After(time.Second):
		close(release)
		if err := <-finished; err == nil {
			t.Error("FinishClone succeeded after the instance had ended")
		}
	}
	want(t, <-synced, block.ErrIO)
}
