package image

import (
	"bytes"
	"math/rand/v2"
	"os"
	"path/filepath"
	"sync"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Clients use every kind of write while clones are created in sequence, on a real file system.
func TestCutsOnXFS(t *testing.T) {
	m := mount(t, "xfs")
	_, err := Init(vfs.OS{}, m.point, labCluster, labConfig().Geometry)
	testkit.Check(t, err)
	for _, mode := range []Mode{Buffered, Direct} {
		d := m.open(m.config(mode))
		const size, writers = 17*extent + 4096*3, 4
		i := newImage(t, d, volA, size)
		testkit.Check(t, i.Allocate(1, []block.GroupIndex{1}))
		oracle := make([]byte, size)
		var moment sync.RWMutex
		stop := make(chan struct{})
		var wg sync.WaitGroup
		for n := range int64(writers) {
			wg.Go(func() {
				rng := rand.New(rand.NewPCG(uint64(n), 1))
				buf := vfs.AlignedBuffer(4096)
				for seq := 1; ; seq++ {
					select {
					case <-stop:
						return
					default:
					}
					at := (rng.Int64N(size/4096/writers)*writers + n) * 4096
					copy(buf, fill(byte(seq%255+1), len(buf)))
					w := put(seq, at, buf)
					if rng.IntN(6) == 0 {
						w = erase(block.OpTrim, false, at, 4096)
					}
					moment.RLock()
					err := i.Reserve(w)
					done := false
					if err == nil {
						done, err = i.cached(w)
					}
					if !done && err == nil {
						c := make(told, 1)
						if i.post(w, c) {
							i.Submit(rng.IntN(2) == 0)
							err, done = <-c, true
						}
					}
					if !done && err == nil {
						err = i.Write(w)
					}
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
		for n := range 8 {
			volume := block.VolumeID{UUID: block.UUID{0xd, byte(n)}}
			moment.Lock()
			c := into(i, volume, block.Generation(n)+1)
			c.Size += int64(n%3) * 4096
			err := i.StartClone(c)
			before := bytes.Clone(oracle)
			moment.Unlock()
			testkit.Check(t, err)
			if n%2 == 0 {
				_ = i.Sync()
			}
			testkit.Check(t, i.FinishClone(t.Context(), volume))
			if !bytes.Equal(get(t, getImage(t, d, volume), 0, size), before) {
				t.Errorf("%v: cut %d differs", mode, n)
			}
			testkit.Check(t, d.Quarantine(volume, "deleted"))
			testkit.Check(t, d.Purge(volume))
		}
		close(stop)
		wg.Wait()
		if !bytes.Equal(get(t, i, 0, size), oracle) {
			t.Errorf("%v: the source differs", mode)
		}
		testkit.Check(t, d.Quarantine(volA, "deleted"))
		testkit.Check(t, d.Purge(volA))
		testkit.Check(t, d.Close())
	}
}

// Write-back fails briefly (a loop device whose tmpfs is full). The source's next Sync must report
// it, and no clone may lack the lost data, even if cloning triggered the write-back.
func TestH19WriteBackFailsDuringACut(t *testing.T) {
	for _, cut := range []bool{false, true} {
		t.Run(map[bool]string{false: "without a cut", true: "with a cut"}[cut], func(t *testing.T) {
			m, stuffing := mountOverTmpfs(t)
			d := m.open(m.config(Buffered))
			defer d.Close()
			i := newImage(t, d, volA, 4*extent)
			testkit.Check(t, do(i, put(1, extent, fill(2, extent)))) // acknowledged, not synced

			_ = command("dd", "if=/dev/zero", "of="+stuffing, "bs=64k", "status=none") // the device begins to fail
			if cut {
				testkit.Check(t, i.StartClone(into(i, volB, 1)))
				testkit.Check(t, do(i, put(2, extent, fill(3, 4096)))) // has one region cloned, and so written back
			} else {
				_ = command("sync", "-f", m.point) // as the kernel does on its own
			}
			testkit.Check(t, os.Remove(stuffing)) // and works again
			if cut && i.FinishClone(t.Context(), volB) == nil {
				t.Error("the new volume is whole, and lacks what was not written back")
			}
			want(t, i.Sync(), block.ErrIO)
		})
	}
}

// A relative's cached pages match, but never reach the device. The fill must not succeed with the
// stale blocks, and must not swallow the relative's error.
func TestH19WriteBackOfARelativeFails(t *testing.T) {
	for _, earlier := range []bool{false, true} {
		t.Run(map[bool]string{false: "during the fill", true: "before the fill"}[earlier], func(t *testing.T) {
			m, stuffing := mountOverTmpfs(t)
			d := m.open(m.config(Buffered))
			defer d.Close()
			relative, i := newImage(t, d, volA, 4*extent), newImage(t, d, volB, 4*extent)
			testkit.Check(t, do(relative, put(1, 0, fill(2, extent))))
			_, err := i.Fill(&block.Fill{Length: extent, Dirty: true}, nil)
			testkit.Check(t, err)

			_ = command("dd", "if=/dev/zero", "of="+stuffing, "bs=64k", "status=none")
			if earlier {
				_ = command("sync", "-d", filepath.Join(m.point, device.VolumesDir, volA.String(), datafile.FileName))
				testkit.Check(t, os.Remove(stuffing))
			}
			if _, err = i.Fill(fillOf(0, fill(2, extent)), []block.VolumeID{volA}); err == nil && i.Sync() == nil {
				testkit.Check(t, i.source().Data.Raw.Evict())
				isAll(t, get(t, i, 0, extent), 2)
			}
			if !earlier {
				want(t, err, block.ErrIO)
			}
			want(t, relative.Sync(), block.ErrIO)
		})
	}
}

// mountOverTmpfs formats a disk whose device cannot write new blocks while the file stuffing fills
// the tmpfs beneath it. The tmpfs is little larger than the journal, so it fills up at once: a
// write-back of the whole machine would succeed until then.
func mountOverTmpfs(t *testing.T) (m *mounted, stuffing string) {
	t.Helper()
	dir := t.TempDir()
	back := filepath.Join(dir, "back")
	testkit.Check(t, os.Mkdir(back, 0o700))
	if err := command("mount", "-t", "tmpfs", "-o", "size=80m", "tmpfs", back); err != nil {
		testkit.Unavailable(t, err.Error())
	}
	t.Cleanup(func() { _ = command("umount", "-l", back) })
	m = &mounted{t: t, file: filepath.Join(back, "fs.img"), point: filepath.Join(dir, "mnt"), state: filepath.Join(dir, "state.json")}
	testkit.Check(t, os.WriteFile(m.file, nil, 0o600))
	testkit.Check(t, os.Truncate(m.file, 310<<20))
	testkit.Check(t, os.Mkdir(m.point, 0o700))
	testkit.Check(t, command("mkfs.xfs", "-q", "-K", m.file))
	testkit.Check(t, m.mount())
	t.Cleanup(func() { _ = command("umount", "-l", m.point) })
	_, err := Init(vfs.OS{}, m.point, labCluster, labConfig().Geometry)
	testkit.Check(t, err)
	return m, filepath.Join(back, "stuffing")
}
