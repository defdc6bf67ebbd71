package kernel_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/nbd/kernel"
)

// B044: all servers and the metadata are permanently gone. No device is removed automatically, and
// an operator can remove all of them.
func TestB044ServersGoneForGood(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v := r.volume()
		d := r.attach(m, v)
		unmount := r.f.Mount(d.Index, "/mnt")
		r.one.Stop()
		r.md.Away(true, false)
		dirty := r.f.Start(d.Index)
		time.Sleep(time.Hour)
		if c, err := condition(m, v); err != nil || c.Health != kernel.Waiting || c.Reason == "" {
			t.Errorf("Condition: %+v, %v", c, err)
		}
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
		defer cancel()
		if err := m.Fail(ctx, v.Volume, "an operator said so"); !errors.Is(err, block.ErrInUse) {
			t.Errorf("Fail while mounted: %v", err)
		}
		if err := <-dirty; !errors.Is(err, block.ErrIO) {
			t.Errorf("a dirty page: %v", err)
		}
		unmount()
		r.detach(m, v)
		r.noResidue()
		w := r.volume(r.two)
		r.md.Away(false, false)
		r.attachment(w, another)
		if now := r.attach(m, w); now.Index != d.Index {
			t.Errorf("the number is not free: %s", now.Path)
		}
		r.detach(m, w)
	})
}

// A detach from a server that accepts no data closes the sockets first, so the machine's lock is
// not held.
func TestDetachFromASilentServer(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m := r.manager()
		defer m.Close()
		v := r.volume()
		r.attach(m, v)
		r.one.Stop()
		r.one.Fill(true)
		begin := time.Now()
		r.detach(m, v)
		if took := time.Since(begin); took > 500*time.Millisecond {
			t.Errorf("Detach took %v", took)
		}
		r.noResidue()
	})
}

// The server falls silent in the moment of a detach: the machine's lock is held until the watchdog
// ends the sockets.
func TestDetachMeetsSilence(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m := r.manager()
		defer m.Close()
		v := r.volume()
		r.attach(m, v)
		r.f.Before("disconnect", func() {
			r.one.Stop()
			r.one.Fill(true)
		})
		begin := time.Now()
		r.detach(m, v)
		if took := time.Since(begin); took > 3*time.Second {
			t.Errorf("Detach took %v", took)
		}
		r.noResidue()
	})
}

// The same, but the caller of detach gives up before the watchdog fires. That does not prolong
// other calls' wait.
func TestDetachLeavesInSilence(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m := r.manager()
		defer m.Close()
		v, w := r.volume(), r.volume(r.two)
		r.attachment(w, another)
		r.attach(m, v)
		r.f.Before("disconnect", func() {
			r.one.Stop()
			r.one.Fill(true)
		})
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		begin := time.Now()
		if err := m.Detach(ctx, v.Volume); !errors.Is(err, block.ErrUnknown) {
			t.Errorf("Detach: %v", err)
		}
		r.attach(m, w)
		if took := time.Since(begin); took > 3*time.Second {
			t.Errorf("another volume was attached after %v", took)
		}
		r.detach(m, v)
		r.detach(m, w)
		r.noResidue()
	})
}

// A call by this or another program hangs in the driver. Callers return by their deadlines, queued
// calls do not execute later, and the manager recovers afterwards.
func TestDriverHangs(t *testing.T) {
	for _, call := range []string{"connect", "reconfigure", "disconnect"} {
		t.Run(call, func(t *testing.T) {
			bothKinds(t, func(t *testing.T, r *rig) {
				m, stop := r.run()
				defer stop()
				v, w, x := r.volume(), r.volume(r.two), r.volume(r.two)
				r.attachment(w, another)
				r.attachment(x, another)
				if call != "connect" {
					r.attach(m, v)
				}
				r.connections = 0 // the interrupted calls create new devices
				release := r.f.Stick(call)
				defer release()
				limited := func(f func(ctx context.Context) error) error {
					ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
					defer cancel()
					begin := time.Now()
					err := f(ctx)
					if took := time.Since(begin); took > 6*time.Second {
						t.Errorf("it took %v", took)
					}
					return err
				}
				if call == "reconfigure" {
					r.one.Kill()
					r.one.Serve()
					time.Sleep(time.Second)
				}
				if err := limited(func(ctx context.Context) error {
					if call == "disconnect" {
						return m.Detach(ctx, v.Volume)
					}
					_, err := m.Attach(ctx, v.Volume, false)
					return err
				}); err == nil {
					t.Error("done, while the driver hangs")
				}
				err := limited(func(ctx context.Context) error { _, err := m.Attach(ctx, w.Volume, false); return err })
				if !errors.Is(err, block.ErrUnavailable) {
					t.Errorf("another volume: %v", err)
				}
				release()
				time.Sleep(10 * time.Second)
				r.attach(m, v)
				r.attach(m, x)
				for _, k := range []block.VolumeID{v.Volume, w.Volume, x.Volume} {
					if err := m.Detach(context.Background(), k); err != nil {
						t.Error(err)
					}
				}
				r.noResidue()
			})
		})
	}
}

// A stage is abandoned while the driver is still creating its device. A detach does not complete
// until that device is visible and has been removed.
func TestDetachWaitsForConnect(t *testing.T) {
	for _, watched := range []bool{false, true} {
		t.Run(fmt.Sprintf("watched=%v", watched), func(t *testing.T) {
			patientBubble(t, func(t *testing.T, r *rig) {
				m, stop := r.manager(), func() {}
				if watched {
					m, stop = r.run()
				}
				defer stop()
				v := r.volume()
				release := r.f.Stick("connect")
				defer release()
				limited := func(do func(ctx context.Context) error) error {
					ctx, cancel := context.WithTimeout(context.Background(), time.Second)
					defer cancel()
					return do(ctx)
				}
				if err := limited(func(ctx context.Context) error { _, err := m.Attach(ctx, v.Volume, false); return err }); !errors.Is(err, block.ErrUnknown) {
					t.Errorf("Attach: %v", err)
				}
				time.Sleep(10 * time.Second)
				if err := limited(func(ctx context.Context) error { return m.Detach(ctx, v.Volume) }); err == nil {
					t.Error("Detach: done, and there will be a device")
				}
				time.AfterFunc(time.Second, release)
				r.detach(m, v)
				r.md.Remove(v.Volume)
				r.noResidue()
			})
		})
	}
}

// The same, and the volume is staged again: its device is the one that was begun, not a second one.
func TestAttachWaitsForConnect(t *testing.T) {
	patientBubble(t, func(t *testing.T, r *rig) {
		m := r.manager()
		defer m.Close()
		v := r.volume()
		release := r.f.Stick("connect")
		defer release()
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		if _, err := m.Attach(ctx, v.Volume, false); !errors.Is(err, block.ErrUnknown) {
			t.Errorf("Attach: %v", err)
		}
		time.AfterFunc(time.Second, release)
		d := r.attach(m, v)
		if nodes, _ := r.f.Places(); len(nodes) != 1 {
			t.Errorf("beside %s there are %+v", d.Path, nodes)
		}
		if err := <-r.f.Start(d.Index); err != nil {
			t.Errorf("a request: %v", err)
		}
		r.detach(m, v)
		r.noResidue()
	})
}

// A stream of failing calls does not prevent a device from reconnecting.
func TestCallsDoNotStopMoves(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v := r.volume()
		d := r.attach(m, v)
		unmount := r.f.Mount(d.Index, "/mnt")
		r.f.Change(func() { v.Size = 2 * gib })
		l := r.load(d.Index)
		r.one.Kill()
		time.Sleep(time.Second)
		r.one.Slow(200 * time.Millisecond)
		r.one.Serve()
		end := time.Now().Add(5 * time.Second)
		for time.Now().Before(end) {
			if _, err := m.Resize(context.Background(), v.Volume, 2*gib); err == nil {
				t.Error("resized beyond what metadata says")
			}
			if err := m.Detach(context.Background(), v.Volume); !errors.Is(err, block.ErrInUse) {
				t.Errorf("Detach: %v", err)
			}
			pause := time.Millisecond
			if l.stall() > time.Second { // the request that waited for the reconnect has its reply
				pause = 50 * time.Millisecond
			}
			time.Sleep(pause)
		}
		l.end(t, timer+slack)
		unmount()
		r.detach(m, v)
	})
}
