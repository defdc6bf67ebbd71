package image

import (
	"bytes"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/internal/testkit/mountns"
	"github.com/gabion-storage/gabion/server/vfs"
)

func TestMain(m *testing.M) { mountns.Main(m.Run) }

// mounted is a small file system of its own in a loop device.
type mounted struct {
	t                  *testing.T
	file, point, state string
}

// mount makes and mounts a file system. Where that is not possible the test is
// skipped, except in CI.
func mount(t *testing.T, kind string) *mounted {
	t.Helper()
	m := &mounted{t: t, state: filepath.Join(t.TempDir(), "state.json")}
	m.file, m.point = loopdisk.MountTemp(t, kind, map[string][]string{"ext4": {"-F", "-m", "0"}}[kind]...)
	return m
}

func (m *mounted) mount() error { return command("mount", "-o", "loop", m.file, m.point) }

func (m *mounted) config(mode Mode) Config {
	c := labConfig()
	c.Path, c.Mode, c.InstanceFile = m.point, mode, m.state
	return c
}

func (m *mounted) open(c Config) *Disk {
	m.t.Helper()
	d, err := Open(vfs.OS{}, c)
	testkit.Check(m.t, err)
	return d
}

func command(args ...string) error {
	out, err := exec.Command(args[0], args[1:]...).CombinedOutput()
	if err != nil {
		return errors.New(strings.Join(args, " ") + ": " + err.Error() + ": " + string(bytes.TrimSpace(out)))
	}
	return nil
}

// TestRealFileSystems tests behaviour that needs a real kernel, on XFS and ext4.
func TestRealFileSystems(t *testing.T) {
	for _, kind := range []string{"xfs", "ext4"} {
		t.Run(kind, func(t *testing.T) {
			m := mount(t, kind)
			_, err := Init(vfs.OS{}, m.point, labCluster, labConfig().Geometry)
			testkit.Check(t, err)
			for _, mode := range []Mode{Buffered, Direct} {
				t.Run(mode.String(), func(t *testing.T) {
					d := m.open(m.config(mode))
					defer d.Close()
					if d.Reflink() != (kind == "xfs") {
						t.Fatalf("reflink %v", d.Reflink())
					}
					realData(t, d)
					realPosted(t, d)
					if mode == Direct {
						realHeldUp(t, m, d)
					}
					realFrozen(t, m, d)
					realFull(t, d)
					realCuts(t, d)
				})
			}
			t.Run("H24", func(t *testing.T) { realRemount(t, m) })
			t.Run("read-only", func(t *testing.T) { realReadOnly(t, m) })
			t.Run("huge", func(t *testing.T) { realHuge(t, m, kind) })
			t.Run("H69", func(t *testing.T) { realMountLost(t, m) })
		})
	}
}

func realData(t *testing.T, d *Disk) {
	const size = 64 * extent
	i := newImage(t, d, volA, size)
	testkit.Check(t, i.Allocate(1, []block.GroupIndex{1, 2, 3}))
	model := make([]byte, size)
	write := func(w *block.IO) {
		t.Helper()
		testkit.Check(t, do(i, w))
		if w.Op == block.OpWrite {
			copy(model[w.Offset:], w.Data)
		} else {
			clear(model[w.Offset : w.Offset+w.Length])
		}
	}
	write(put(1, 0, fill(1, 32*extent)))
	write(put(2, 40*extent+512, fill(2, 3*extent)))
	write(erase(block.OpTrim, false, 512, 9728))
	write(erase(block.OpTrim, false, extent-512, 8*extent+1024))
	write(erase(block.OpZero, true, 50*extent+512, 4*extent))
	write(erase(block.OpZero, false, 41*extent, 512))
	testkit.Check(t, i.Sync())
	testkit.Check(t, i.ClearDirtyBits(9, true))
	if !bytes.Equal(get(t, i, 0, size), model) {
		t.Fatal("differs from the model")
	}
	used, err := i.allAllocated()
	testkit.Check(t, err)
	if data := int64((32 - 8 + 3 + 4) * extent); used < data-extent || used > data+extent {
		t.Fatalf("%d bytes allocated for %d", used, data)
	}
	s := statusOf(t, i, 0, size, 100)
	if len(s) < 5 || !s[1].Hole || s[1].Length < 7*extent {
		t.Fatalf("%+v", s)
	}
	if d.Mode() == Buffered {
		if done, err := i.readCached(make([]byte, 4096), 41*extent); !done || err != nil {
			t.Fatalf("what was just written is not read in line: %v %v", done, err)
		}
	} else if done, _ := i.readCached(make([]byte, 4096), 0); done {
		t.Fatal("direct I/O claims not to wait for the device")
	}
	testkit.Check(t, d.Check())
}

// told is a completion that can be waited for.
type told chan error

func (c told) Complete(err error) { c <- err }
func (c told) Settle()            { close(c) }

// realPosted checks asynchronous I/O. It is used only for direct I/O of whole blocks, when no dirty
// bit must be set first and other I/O is in flight.
func realPosted(t *testing.T, d *Disk) {
	const blocks, at = 64, 60 * extent
	i := getImage(t, d, volA)
	together := func(all []*block.IO) (posted int) {
		t.Helper()
		outcomes := make([]told, len(all))
		for n, w := range all {
			if w.Op != block.OpRead {
				testkit.Check(t, i.Reserve(w))
			}
			if c := make(told, 1); i.post(w, c) {
				outcomes[n], posted = c, posted+1
			}
		}
		i.Submit(false)
		for n, w := range all {
			switch {
			case outcomes[n] != nil:
				testkit.Check(t, <-outcomes[n])
				<-outcomes[n] // settled
			case w.Op == block.OpRead:
				testkit.Check(t, i.ReadAt(w.Data, w.Offset))
			default:
				testkit.Check(t, i.Write(w))
			}
		}
		return posted
	}
	testkit.Check(t, do(i, put(10, at, fill(1, blocks*grain)))) // sets its regions' dirty bits
	if w := put(11, at+512, aligned(fill(1, grain))); i.post(w, make(told, 1)) {
		t.Error("a write was posted that is not of whole blocks")
	}
	for round := range byte(3) {
		var writes, reads []*block.IO
		for n := range int64(blocks) {
			p := vfs.AlignedBuffer(grain)
			copy(p, fill(round+byte(n), grain))
			writes = append(writes, put(12, at+n*grain, p))
			reads = append(reads, &block.IO{Generation: 1, Op: block.OpRead, Offset: at + n*grain, Length: grain, Data: make([]byte, grain+16)[16:]})
		}
		posted := together(writes) + together(reads)
		for n, r := range reads {
			isAll(t, r.Data, round+byte(n))
		}
		if d.Mode() == Direct && posted < 2*blocks-1 || d.Mode() == Buffered && posted > 0 {
			t.Errorf("%d of %d operations were posted", posted, 2*blocks)
		}
	}
	testkit.Check(t, i.Sync())
}

// realHeldUp: a write that the file system does not take yet holds up no read posted after it.
func realHeldUp(t *testing.T, m *mounted, d *Disk) {
	i := getImage(t, d, volA)
	post := func(w *block.IO) told {
		t.Helper()
		c := make(told, 1)
		posted := i.post(w, c)
		if !posted { // a write alone is left to a thread
			posted = i.post(w, c)
		}
		if !posted {
			t.Fatalf("a %v was not posted", w.Op)
		}
		i.Submit(false)
		return c
	}
	const at = 60 * extent
	w := put(13, at, aligned(fill(1, grain)))
	testkit.Check(t, i.Reserve(w))
	testkit.Check(t, command("fsfreeze", "-f", m.point))
	write := post(w)
	read := post(&block.IO{Op: block.OpRead, Offset: at + grain, Length: grain, Data: vfs.AlignedBuffer(grain)})
	select {
	case err := <-read:
		testkit.Check(t, err)
	case <-time.After(10 * time.Second):
		t.Error("a read waits for a write")
	}
	testkit.Check(t, command("fsfreeze", "-u", m.point))
	testkit.Check(t, <-write)
}

// realFrozen checks that a write to a frozen file system blocks no other goroutine, nor the garbage
// collector. The thaw does not depend on this process, which might be stalled.
func realFrozen(t *testing.T, m *mounted, d *Disk) {
	i := getImage(t, d, volA)
	w := put(14, 60*extent, aligned(fill(1, grain)))
	testkit.Check(t, i.Reserve(w))
	testkit.Check(t, command("fsfreeze", "-f", m.point))
	thaw := exec.Command("sh", "-c", "sleep 3; fsfreeze -u "+m.point)
	testkit.Check(t, thaw.Start())
	began, written := time.Now(), make(chan error, 1)
	go func() {
		if done, err := i.cached(w); done || err != nil {
			written <- err
			return
		}
		written <- i.Write(w)
	}()
	for time.Since(began) < time.Second {
		runtime.GC()
	}
	if stood := time.Since(began); stood > 2*time.Second {
		t.Errorf("the process stood for %v", stood)
	}
	testkit.Check(t, thaw.Wait())
	testkit.Check(t, <-written)
}

// realFull fills the file system through a second volume: H67, H68, B136.
func realFull(t *testing.T, d *Disk) {
	const chunk = 8 << 20
	i := newImage(t, d, volB, 4096*extent)
	var groups []block.GroupIndex
	for r := range block.GroupIndex(256) {
		groups = append(groups, r)
	}
	testkit.Check(t, i.Allocate(1, groups))
	var off int64
	data := make([]byte, chunk) // reused, because fresh memory is costly under the race detector
	for ; ; off += chunk {
		data[0] = byte(off/chunk) | 1
		for n := 1; n < chunk; n *= 2 {
			copy(data[n:], data[:n])
		}
		err := do(i, put(1, off, data))
		if errors.Is(err, block.ErrNoSpace) {
			break
		}
		testkit.Check(t, err)
	}
	// Without credits, the kernel reports the error. Each block is old or new, and the open
	// instance survives.
	err := i.Write(put(2, off-chunk, fill(0x80, 3*chunk)))
	want(t, err, block.ErrNoSpace)
	i.disk.device.Space.Give(i.disk.device.Space.Held(), false)
	testkit.Check(t, d.Err())
	for at := off - chunk; at < off+2*chunk; at += 4096 {
		p := get(t, i, at, 4096)
		isAll(t, p, p[0])
		if old := byte(0); p[0] != 0x80 {
			if at < off {
				old = byte(at/chunk) | 1
			}
			if p[0] != old {
				t.Fatalf("block at %d holds %d", at, p[0])
			}
		}
	}
	// A full disk can be overwritten, trimmed, and then written again.
	testkit.Check(t, do(i, put(3, 0, fill(9, chunk))))
	testkit.Check(t, do(i, erase(block.OpTrim, false, 0, 4096*extent)))
	testkit.Check(t, i.Sync())
	testkit.Check(t, do(i, put(4, 0, fill(9, chunk))))
	testkit.Check(t, i.Sync())
	testkit.Check(t, d.Quarantine(volB, "test"))
	testkit.Check(t, d.Purge(volB))
	testkit.Check(t, d.Quarantine(volA, "test"))
	testkit.Check(t, d.Purge(volA))
}

// realCuts: clones share blocks or copy them, and are deleted in any order.
func realCuts(t *testing.T, d *Disk) {
	cutUnderWrites(t, d, 5)
	for _, id := range d.Images() {
		testkit.Check(t, d.Quarantine(id, "test"))
		testkit.Check(t, d.Purge(id))
	}
}

func realRemount(t *testing.T, m *mounted) {
	c := m.config(Buffered)
	d := m.open(c)
	first := d.Incarnation()
	testkit.Check(t, d.Close())
	c.Process = block.NewUUID()
	d = m.open(c)
	if got := d.Incarnation().Since(first); got != block.Restarted {
		t.Fatalf("continuity %v after a restart", got)
	}
	testkit.Check(t, d.Close())
	testkit.Check(t, loopdisk.Remount(m.file, m.point))
	d = m.open(c)
	if got := d.Incarnation().Since(first); got != block.Rebooted {
		t.Fatalf("continuity %v after a remount", got)
	}
	testkit.Check(t, d.Close())
}

// realReadOnly checks that a file system made read-only by an error or an operator is unusable.
func realReadOnly(t *testing.T, m *mounted) {
	testkit.Check(t, command("mount", "-o", "remount,ro", m.point))
	_, err := Open(vfs.OS{}, m.config(Buffered))
	want(t, err, block.ErrIO)
	testkit.Check(t, command("mount", "-o", "remount,rw", m.point))
	testkit.Check(t, m.open(m.config(Buffered)).Close())
}

// realHuge: the largest volume is made at once and takes nothing, also where files end at 16 TiB.
func realHuge(t *testing.T, m *mounted, kind string) {
	d := m.open(m.config(Buffered))
	defer d.Close()
	i, err := d.CreateImage(Description{ID: volA, Size: block.MaxVolumeSize})
	testkit.Check(t, err)
	testkit.Check(t, i.Seal(1, 0))
	testkit.Check(t, i.Allocate(1, []block.GroupIndex{0, 1000}))
	testkit.Check(t, do(i, put(1, 1000*16*extent, fill(1, 4096))))
	last := block.GroupIndex(block.MaxVolumeSize/(16*extent) - 1)
	err = i.Allocate(1, []block.GroupIndex{last})
	if kind == "ext4" {
		want(t, err, block.ErrTooLarge)
	} else {
		testkit.Check(t, err)
		testkit.Check(t, do(i, put(2, block.MaxVolumeSize-4096, fill(2, 4096))))
		isAll(t, get(t, i, block.MaxVolumeSize-4096, 4096), 2)
	}
	testkit.Check(t, i.Sync())
	testkit.Check(t, d.Err())
	if used, err := i.allAllocated(); err != nil || used > 1<<20 {
		t.Fatalf("%d bytes allocated, %v", used, err)
	}
	testkit.Check(t, d.Close())
	d = m.open(m.config(Buffered))
	defer d.Close()
	i = getImage(t, d, volA)
	if lost := i.Lost([]block.GroupIndex{0, 1000}); len(lost) > 0 || i.Size() != block.MaxVolumeSize {
		t.Fatalf("lost %v, size %d", lost, i.Size())
	}
	isAll(t, get(t, i, 1000*16*extent, 4096), 1)
}

// realMountLost removes the mount under an open disk. Nothing is written to the mount point.
func realMountLost(t *testing.T, m *mounted) {
	c := m.config(Buffered)
	d := m.open(c)
	defer d.Close()
	i := newImage(t, d, volB, extent)
	testkit.Check(t, d.Check())
	testkit.Check(t, command("umount", "-l", m.point))
	want(t, d.Check(), block.ErrIO)
	want(t, do(i, put(1, 0, fill(1, 4096))), block.ErrIO)
	_, err := Probe(vfs.OS{}, m.point)
	want(t, err, block.ErrNotFound)
	_, err = Open(vfs.OS{}, c)
	want(t, err, block.ErrNotFound)
	below, err := os.ReadDir(m.point)
	testkit.Check(t, err)
	if len(below) != 0 {
		t.Fatalf("under the mount point: %v", below)
	}
}
