package kernel_test

import (
	"context"
	"errors"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/fault"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/kernel"
	"github.com/gabion-storage/gabion/nbd/kernel/kerneltest"
)

// points are the steps at which a process can be killed: attach, move, detach.
var points = map[string][]string{
	"attach": {"kernel.dial", "kernel.connect", "kernel.connected"},
	"move":   {"kernel.dial", "kernel.move", "kernel.moved"},
	"detach": {"kernel.disconnect", "kernel.disconnected"},
}

func TestEveryPointIsKilled(t *testing.T) {
	killed := slices.Concat(slices.Collect(maps.Values(points))...)
	for _, point := range faultpoint.Kernel {
		if !slices.Contains(killed, point) {
			t.Errorf("no test kills the process at %s", point)
		}
	}
}

// killAt runs a manager's step up to a point and blocks it there forever, preserving the state at
// that moment. Its descriptors stay open, which does not affect the next process.
func (r *rig) killAt(point string, step func(m *kernel.Manager)) {
	r.t.Helper()
	testkit.Check(r.t, r.faults.Arm(fault.Rule{Point: point, Hold: true, Count: 1}))
	m := r.manager()
	go step(m)
	testkit.Eventually(r.t, 10*time.Second, "being at "+point, func() bool { return r.faults.Hits(point) > 0 })
	time.Sleep(10 * time.Millisecond)
	r.fork()
	r.f.Orphan()
}

// B040, H76: killed at each step of an attach; a new process finds what is there. One device, or
// none.
func TestB040KilledWhileAttaching(t *testing.T) {
	for _, point := range points["attach"] {
		for _, retry := range []bool{true, false} {
			t.Run(point, func(t *testing.T) {
				patientBubble(t, func(t *testing.T, r *rig) {
					v := r.volume()
					r.killAt(point, func(m *kernel.Manager) { _, _ = m.Attach(context.Background(), v.Volume, false) })
					m, stop := r.run()
					defer stop()
					if retry {
						d := r.attach(m, v)
						if point == "kernel.connected" && r.one.Sessions() != r.perDevice() {
							t.Errorf("%d connections: it was not taken as it was", r.one.Sessions())
						}
						if nodes, _ := r.f.Places(); len(nodes) != 1 || <-r.f.Start(d.Index) != nil {
							t.Errorf("devices: %+v", nodes)
						}
					}
					time.Sleep(10 * time.Second)
					r.detach(m, v)
					r.noResidue()
				})
			})
		}
	}
}

// H76: killed at each step of a move, under load.
func TestH76KilledWhileMoving(t *testing.T) {
	for _, point := range points["move"] {
		t.Run(point, func(t *testing.T) {
			bothKinds(t, func(t *testing.T, r *rig) {
				m := r.manager()
				v := r.volume()
				d := r.attach(m, v)
				_ = m.Close()
				l := r.load(d.Index)
				r.one.Kill()
				r.one.Serve()
				ctx, cancel := context.WithCancel(context.Background())
				defer cancel()
				r.killAt(point, func(m *kernel.Manager) { m.Run(ctx) })
				m, stop := r.run()
				defer stop()
				time.Sleep(5 * time.Second)
				l.end(t, timer+slack)
				if health(m, v) != "connected" || r.f.Established() != r.perDevice() {
					t.Errorf("%s, %d connections", health(m, v), r.f.Established())
				}
				r.detach(m, v)
				r.noResidue()
			})
		})
	}
}

// H76: killed at each step of a detach; the next process finishes it, or takes the device up again.
func TestH76KilledWhileDetaching(t *testing.T) {
	for _, point := range points["detach"] {
		for _, again := range []string{"detach", "attach", "nothing"} {
			t.Run(point+", then "+again, func(t *testing.T) {
				bothKinds(t, func(t *testing.T, r *rig) {
					m := r.manager()
					v := r.volume()
					r.attach(m, v)
					_ = m.Close()
					r.killAt(point, func(m *kernel.Manager) { _ = m.Detach(context.Background(), v.Volume) })
					m, stop := r.run()
					defer stop()
					switch again {
					case "attach":
						d := r.attach(m, v)
						if err := <-r.f.Start(d.Index); err != nil {
							t.Error(err)
						}
						time.Sleep(time.Minute)
						r.detach(m, v)
					case "detach":
						r.detach(m, v)
					default:
						time.Sleep(10 * time.Second)
					}
					r.noResidue()
				})
			})
		}
	}
}

// H76: a detach stopped after writing its record, and the device is, or may be, in use again. It is
// kept, and fails over like any other.
func TestH76UsedAgainAfterDetachWasCutOff(t *testing.T) {
	for name, use := range map[string]func(r *rig, d kernel.Device) (leave func()){
		"mounted":           func(r *rig, d kernel.Device) func() { return r.f.Mount(d.Index, "/mnt") },
		"mounted elsewhere": func(r *rig, d kernel.Device) func() { return r.f.Mount(d.Index, "") },
		"open":              func(r *rig, d kernel.Device) func() { return r.f.Open(d.Index, "process 42 (dd)") },
		"not to be told": func(r *rig, _ kernel.Device) func() {
			r.f.OpenHangs = true
			return func() { r.f.OpenHangs = false }
		},
	} {
		t.Run(name, func(t *testing.T) {
			bothKinds(t, func(t *testing.T, r *rig) {
				m := r.manager()
				v := r.volume()
				d := r.attach(m, v)
				_ = m.Close()
				r.killAt("kernel.disconnect", func(m *kernel.Manager) { _ = m.Detach(context.Background(), v.Volume) })
				leave := use(r, d)
				m, stop := r.run()
				defer stop()
				r.keeps(m, v, d)
				leave()
				r.detach(m, v)
				r.noResidue()
			})
		})
	}
}

// keeps checks that a device goes to a new server.
func (r *rig) keeps(m *kernel.Manager, v *kerneltest.Volume, d kernel.Device) {
	r.t.Helper()
	time.Sleep(5 * time.Second)
	r.one.Kill()
	time.Sleep(time.Second)
	r.one.Serve()
	select {
	case err := <-r.f.Start(d.Index):
		if err != nil {
			r.t.Errorf("a request: %v", err)
		}
	case <-time.After(10 * time.Second):
		r.t.Fatalf("a request waits, ten seconds after the server's return; the device is %s", health(m, v))
	}
	testkit.Eventually(r.t, time.Second, "connected", func() bool { return health(m, v) == "connected" })
}

// H76: if the driver is never called, or refuses, the device is unchanged.
func TestH76DetachFailsBeforeDisconnect(t *testing.T) {
	for name, fail := range map[string]func(r *rig, m *kernel.Manager, v *kerneltest.Volume) error{
		"an error": func(r *rig, m *kernel.Manager, v *kerneltest.Volume) error {
			if err := r.faults.Arm(fault.Rule{Point: "kernel.disconnect", Error: "unavailable", Count: 1}); err != nil {
				return err
			}
			return m.Detach(context.Background(), v.Volume)
		},
		"the driver is busy": func(r *rig, m *kernel.Manager, v *kerneltest.Volume) error {
			other := r.volume()
			release := r.f.Stick("connect")
			ended := make(chan struct{})
			go func() {
				defer close(ended)
				_, _ = m.Attach(context.Background(), other.Volume, false)
				_ = m.Detach(context.Background(), other.Volume)
			}()
			time.Sleep(time.Second)
			ctx, cancel := context.WithTimeout(context.Background(), time.Second)
			defer cancel()
			err := m.Detach(ctx, v.Volume)
			release()
			<-ended
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			bothKinds(t, func(t *testing.T, r *rig) {
				m, stop := r.run()
				defer stop()
				v := r.volume()
				d := r.attach(m, v)
				if err := fail(r, m, v); !errors.Is(err, block.ErrUnavailable) {
					t.Errorf("Detach: %v", err)
				}
				unmount := r.f.Mount(d.Index, "/mnt")
				r.keeps(m, v, d)
				unmount()
				r.detach(m, v)
				r.noResidue()
			})
		})
	}
}
