package kernel_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/kernel"
)

// An operator disconnects the device manually.
func TestDisconnectedByAnother(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v := r.volume()
		d := r.attach(m, v)
		unmount := r.f.Mount(d.Index, "/mnt")
		_ = r.f.Disconnect(d.Index)
		time.Sleep(10 * time.Second)
		if c, err := condition(m, v); err != nil || c.Health != kernel.Refused || !strings.Contains(c.Reason, "another program") {
			t.Errorf("Condition: %+v, %v", c, err)
		}
		unmount()
		time.Sleep(5 * time.Second)
		r.noResidue()
		d = r.attach(m, v)
		_ = r.f.Disconnect(d.Index)
		time.Sleep(10 * time.Second)
		r.noResidue()
	})
}

// between lets something happen, once, at a step on the machine.
type between struct {
	kernel.Kernel
	listed, claiming, ending, connected func()
}

func (b *between) Places() ([]kernel.Place, error) {
	all, err := b.Kernel.Places()
	once(&b.listed)
	return all, err
}

func (b *between) Claim(ctx context.Context, index int) (func(), error) {
	once(&b.claiming)
	return b.Kernel.Claim(ctx, index)
}

func (b *between) Destroy(id kernel.SocketID) error {
	once(&b.ending)
	return b.Kernel.Destroy(id)
}

func (b *between) Connect(c kernel.Connect) error {
	err := b.Kernel.Connect(c)
	once(&b.connected)
	return err
}

func once(do *func()) {
	if now := *do; now != nil {
		*do = nil
		now()
	}
}

// unread is a machine on which a device cannot be read after it was listed.
type unread struct{ kernel.Kernel }

func (unread) Node(index int) (kernel.Node, error) {
	return kernel.Node{}, fmt.Errorf("%w: nbd%d: too many open files", block.ErrUnavailable, index)
}

// An unreadable device is not reported as gone, or the caller would give its volume to another
// node.
func TestDeviceThatCannotBeReadIsNotGone(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m := r.manager()
		defer m.Close()
		v := r.volume()
		d := r.attach(m, v)
		kept := r.dir
		r.dir = stateDir(t) // without a record it is asked for
		other := r.manager(func(c *kernel.Config) { c.Kernel = unread{r.f} })
		defer other.Close()
		if err := other.Detach(context.Background(), v.Volume); !errors.Is(err, block.ErrUnavailable) {
			t.Errorf("Detach: %v", err)
		}
		if err := <-r.f.Start(d.Index); err != nil {
			t.Error(err)
		}
		r.dir = kept
		r.detach(m, v)
		r.noResidue()
	})
}

// H76, B039: another program removes the device first, and another volume has its number by the
// time DISCONNECT is due. That volume's device is untouched.
func TestH76NumberIsAnothers(t *testing.T) {
	for name, end := range map[string]func(m *kernel.Manager, id block.VolumeID) error{
		"detach": func(m *kernel.Manager, id block.VolumeID) error { return m.Detach(context.Background(), id) },
		"fail":   func(m *kernel.Manager, id block.VolumeID) error { return m.Fail(context.Background(), id, "given up") },
	} {
		t.Run(name, func(t *testing.T) {
			bothKinds(t, func(t *testing.T, r *rig) {
				machine := &between{Kernel: r.f}
				m, other := r.manager(func(c *kernel.Config) { c.Kernel = machine }), r.manager()
				defer m.Close()
				defer other.Close()
				v, w := r.volume(), r.volume()
				d := r.attach(m, v)
				taken := func() {
					_ = r.f.Disconnect(d.Index)
					time.Sleep(time.Second)
					if e := r.attach(other, w); e.Index != d.Index {
						t.Errorf("the other volume has %s", e.Path)
					}
				}
				if name == "detach" {
					machine.claiming = taken
				} else {
					machine.ending = taken
				}
				if err := end(m, v.Volume); err != nil {
					t.Error(err)
				}
				if health(other, w) != "connected" {
					t.Errorf("the other volume's device: %s", health(other, w))
				}
				r.detach(other, w)
				r.noResidue()
			})
		})
	}
}

// H76, B039: the same during creation: the rollback spares the device that now has the number.
func TestH76NumberIsAnothersBeforeItIsVerified(t *testing.T) {
	t.Parallel()
	for _, backend := range []string{"", "vol-a/gen1"} {
		serialBubble(t, func(t *testing.T, r *rig) {
			machine := &between{Kernel: r.f}
			m := r.manager(func(c *kernel.Config) { c.Kernel = machine })
			defer m.Close()
			machine.connected = func() {
				_ = r.f.Disconnect(0)
				r.f.Foreign(0, backend)
			}
			v := r.volume()
			if d := r.attach(m, v); d.Index != 1 || r.f.Touched(0) {
				t.Errorf("backend %q: took %s; the other's is touched: %v", backend, d.Path, r.f.Touched(0))
			}
			r.detach(m, v)
		})
	}
}

// A kernel without backend identifiers is refused, and left as it was.
func TestOldKernel(t *testing.T) {
	patientBubble(t, func(t *testing.T, r *rig) {
		m := r.manager()
		defer m.Close()
		v := r.volume()
		r.f.NoBackend = true
		if _, err := m.Attach(context.Background(), v.Volume, false); !errors.Is(err, block.ErrPrecondition) {
			t.Errorf("Attach: %v", err)
		}
		r.noResidue()
	})
}

// A record is damaged: the kernel and metadata are enough.
func TestDamagedRecord(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		v := r.volume()
		d := r.attach(m, v)
		stop()
		for _, name := range r.records() {
			path := filepath.Join(r.dir, name)
			if fi, err := os.Stat(path); err != nil || fi.Mode().Perm() != 0o600 {
				t.Errorf("%v, %v", fi.Mode(), err)
			}
			testkit.Check(t, os.WriteFile(path, []byte(`{"version": 1, "connections": `), 0o600))
		}
		m, stop = r.run()
		defer stop()
		time.Sleep(10 * time.Second)
		if health(m, v) != "connected" || <-r.f.Start(d.Index) != nil {
			t.Error(health(m, v))
		}
		r.detach(m, v)
		r.noResidue()
	})
}

// A thousand devices come and go: no goroutine, descriptor or memory of them stays.
func TestNothingGrows(t *testing.T) {
	serialBubble(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		count := func() (goroutines, files int) {
			time.Sleep(time.Second)
			fds, err := os.ReadDir("/proc/self/fd")
			testkit.Check(t, err)
			return runtime.NumGoroutine(), len(fds)
		}
		cycle := func() {
			v := r.volume()
			d := r.attach(m, v)
			r.one.Kill()
			r.one.Serve()
			testkit.Check(t, <-r.f.Start(d.Index))
			r.detach(m, v)
			r.md.Remove(v.Volume)
		}
		cycle()
		goroutines, files := count()
		for range 1000 {
			cycle()
		}
		if g, f := count(); g > goroutines+2 || f > files+2 { // other tests' may end late; a leak is a thousand
			t.Errorf("goroutines %d → %d, files %d → %d", goroutines, g, files, f)
		}
		stop()
		r.noResidue()
	})
}
