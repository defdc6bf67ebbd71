package kernel_test

import (
	"bytes"
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/nbd/kernel"
	"github.com/gabion-storage/gabion/nbd/kernel/kerneltest"
)

// B077, H86: the attachment is revoked while the device is idle, in use, or mounted with pending
// requests.
func TestH86Revoked(t *testing.T) {
	for name, use := range map[string]struct {
		mounted, away bool
		end           func(r *rig, change func())
	}{
		"idle":                          {end: (*rig).revoke},
		"mounted":                       {mounted: true, end: (*rig).revoke},
		"mounted, plugin away":          {mounted: true, away: true, end: (*rig).revoke},
		"mounted, server dead":          {mounted: true, end: (*rig).revokeDead},
		"mounted, server silent":        {mounted: true, end: (*rig).revokeSilent},
		"idle, server silent, and away": {away: true, end: (*rig).revokeSilent},
	} {
		t.Run(name, func(t *testing.T) {
			bothKinds(t, func(t *testing.T, r *rig) {
				m, stop := r.run()
				v := r.volume()
				d := r.attach(m, v)
				unmount := func() {}
				if use.mounted {
					unmount = r.f.Mount(d.Index, "/mnt")
				}
				if use.away {
					stop()
				}
				use.end(r, func() { v.Revoked = true })
				r.md.Remove(v.Volume)
				writes := r.f.Start(d.Index)
				if use.away {
					time.Sleep(time.Hour)
					m, stop = r.run()
				}
				defer stop()
				begin := time.Now()
				if err := <-writes; !errors.Is(err, block.ErrIO) || time.Since(begin) > 10*time.Second {
					t.Errorf("a request, after %v: %v", time.Since(begin), err)
				}
				if use.mounted {
					c, err := condition(m, v)
					if err != nil || c.Health != kernel.Refused || !strings.Contains(c.Reason, "not attached") {
						t.Errorf("Condition: %+v, %v", c, err)
					}
					if err := m.Detach(context.Background(), v.Volume); !errors.Is(err, block.ErrInUse) {
						t.Errorf("Detach while mounted: %v", err)
					}
				}
				unmount()
				time.Sleep(3 * time.Second)
				r.detach(m, v)
				r.noResidue()
			})
		})
	}
}

func (r *rig) revoke(change func()) { r.f.Change(change) }

func (r *rig) revokeDead(change func()) {
	r.one.Kill()
	r.f.Change(change)
}

func (r *rig) revokeSilent(change func()) {
	r.one.Stop()
	r.f.Change(change)
}

// H86: an invisible process holds a permanently failed device forever. The volume can still be
// detached, even if it has had another device since, but not while the old one is mounted here.
func TestH86FailedAndHeldElsewhere(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v := r.volume()
		d := r.attach(m, v)
		leave := r.f.Mount(d.Index, "")
		unmount := r.f.Mount(d.Index, "/mnt")
		if err := m.Fail(t.Context(), v.Volume, "a test"); !errors.Is(err, block.ErrInUse) {
			t.Errorf("Fail: %v", err)
		}
		if err := m.Detach(t.Context(), v.Volume); !errors.Is(err, block.ErrInUse) {
			t.Errorf("Detach while it is mounted: %v", err)
		}
		unmount()
		r.detach(m, v)
		if now := r.attach(m, v); now.Index == d.Index {
			t.Errorf("%s is used again", now.Path)
		}
		r.detach(m, v)
		r.detach(m, v)
		leave()
		r.detach(m, v)
		r.noResidue()
	})
}

// The plugin is configured with another cluster's servers, which do not know the existing devices,
// or with servers that do not identify their cluster. No device is ended.
func TestAnotherClusterIsNoProof(t *testing.T) {
	for name, other := range map[string]*kerneltest.Metadata{
		"another": {Cluster: block.ClusterID{UUID: block.NewUUID()}},
		"unsaid":  {},
	} {
		t.Run(name, func(t *testing.T) {
			bothKinds(t, func(t *testing.T, r *rig) {
				m, stop := r.run()
				v := r.volume()
				d := r.attach(m, v)
				stop()
				r.md.Cluster = block.ClusterID{UUID: block.NewUUID()}
				_, stop = r.run() // learns it of a device that was made before
				time.Sleep(5 * time.Minute)
				stop()

				m, stop = r.run(func(c *kernel.Config) { c.Metadata = other })
				l := r.load(d.Index)
				time.Sleep(5 * time.Minute)
				r.one.Kill()
				r.one.Serve()
				time.Sleep(time.Minute)
				l.end(t, timer+slack)
				if h := health(m, v); h != "connected" {
					t.Error(h)
				}
				if _, err := m.Attach(context.Background(), v.Volume, false); !errors.Is(err, block.ErrPrecondition) && !errors.Is(err, block.ErrUnavailable) {
					t.Errorf("Attach: %v", err)
				}
				stop()

				r.md.Remove(v.Volume)
				_, stop = r.run()
				defer stop()
				time.Sleep(5 * time.Minute)
				r.noResidue()
			})
		})
	}
}

// The periodic check reports the wrong cluster, even while the device works and is idle.
func TestAnotherClusterIsReported(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		r.md.Cluster = block.ClusterID{UUID: block.NewUUID()}
		m, stop := r.run()
		r.attach(m, r.volume())
		stop()

		var log bytes.Buffer
		r.log = &log
		other := &kerneltest.Metadata{Cluster: block.ClusterID{UUID: block.NewUUID()}}
		_, stop = r.run(func(c *kernel.Config) { c.Metadata = other })
		time.Sleep(time.Minute + 3*time.Second) // the latest first check, and the scan after it
		stop()
		if !strings.Contains(log.String(), "/dev/nbd0 belongs to cluster "+r.md.Cluster.String()) {
			t.Errorf("the log does not name the device's cluster:\n%s", &log)
		}
	})
}

// An NBD server's claim that an attachment is unknown is not enough to end a device.
func TestNoAccessIsNoProof(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v := r.volume()
		d := r.attach(m, v)
		l := r.load(d.Index)
		r.f.Change(func() { v.Revoked = true })
		time.Sleep(time.Minute)
		if c, err := condition(m, v); err != nil || c.Health != kernel.Waiting {
			t.Errorf("Condition: %+v, %v", c, err)
		}
		r.md.Away(true, false)
		time.Sleep(time.Minute)
		r.f.Change(func() { v.Revoked = false })
		time.Sleep(10 * time.Second)
		l.end(t, 2*time.Minute+slack)
		r.detach(m, v)
	})
}

// H23, H86: the cache epoch has risen. Once the metadata confirms that, the old device is refused
// permanently, even by a process without local state. A new device is created beside it.
func TestH86CacheEpoch(t *testing.T) {
	t.Parallel()
	for _, forgotten := range []bool{false, true} {
		serialBubble(t, func(t *testing.T, r *rig) {
			m, stop := r.run()
			v := r.volume()
			old := r.attach(m, v)
			unmount := r.f.Mount(old.Index, "/mnt")
			stop()
			if forgotten {
				r.dir = stateDir(t)
			}
			r.one.Kill()
			r.f.Change(func() { v.Epoch = 2 })
			r.attachment(v, oneHost)
			r.md.Away(!forgotten, false)
			r.one.Serve()
			m, stop = r.run()
			defer stop()
			request := r.f.Start(old.Index)
			if !forgotten { // the server's word is not enough
				time.Sleep(time.Minute)
				if got := health(m, v); !strings.HasPrefix(got, "waiting") || !strings.Contains(got, "unflushed data was lost") {
					t.Errorf("without metadata: %s", got)
				}
				r.md.Away(false, false)
			}
			if err := <-request; !errors.Is(err, block.ErrIO) {
				t.Errorf("a request to the old device: %v", err)
			}
			if c, err := condition(m, v); err != nil || c.Health != kernel.Refused || !c.Lost() || !strings.Contains(c.Reason, "not flushed") {
				t.Errorf("Condition: %+v, %v", c, err)
			}
			fresh := r.attach(m, v)
			if fresh.Index == old.Index || fresh.Epoch != 2 || <-r.f.Start(fresh.Index) != nil {
				t.Errorf("the fresh device: %+v", fresh)
			}
			if c, err := condition(m, v); err != nil || c.Health != kernel.Connected {
				t.Errorf("Condition: %+v, %v", c, err)
			}
			unmount()
			time.Sleep(5 * time.Second)
			r.detach(m, v)
			r.noResidue()
		})
	}
}

// Another process has a server's address and refuses permanently. The metadata overrides it, and
// the other server serves the volume.
func TestImpostorRefusesForGood(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v := r.volume()
		d := r.attach(m, v)
		lie := *v
		lie.Epoch = 7
		r.two.Add(&lie)
		r.one.Kill()
		r.attachment(v, another, oneHost)
		l := r.load(d.Index)
		time.Sleep(20 * time.Second)
		r.one.Serve()
		time.Sleep(10 * time.Second)
		l.end(t, 20*time.Second+slack)
		if got := health(m, v); got != "connected" {
			t.Error(got)
		}
		r.detach(m, v)
		r.noResidue()
	})
}

// H75: the volume was reattached while the plugin was down. The watch ends the old device.
func TestH75WatchEndsTheOld(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		v := r.volume()
		d := r.attach(m, v)
		unmount := r.f.Mount(d.Index, "/staging")
		stop()
		r.one.Kill()
		v.Attachment, v.Token = block.AttachmentID{UUID: block.NewUUID()}, "secret-other"
		r.attachment(v, oneHost)
		r.one.Serve()
		m, stop = r.run()
		defer stop()
		if err := <-r.f.Start(d.Index); !errors.Is(err, block.ErrIO) {
			t.Errorf("a dirty page: %v", err)
		}
		if c, err := condition(m, v); err != nil || c.Health != kernel.Refused {
			t.Errorf("Condition: %+v, %v", c, err)
		}
		unmount()
		r.detach(m, v)
		r.noResidue()
	})
}

// H75: the node returns with a device of an attachment that has ended, and gets
// the volume again. The old device is never joined to the new attachment.
func TestH75NodeReturns(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m := r.manager()
		defer m.Close()
		v := r.volume()
		old := r.attach(m, v)
		unmount := r.f.Mount(old.Index, "/staging")
		r.one.DropEstablished() // the fake server would not refuse them after the detach
		dirty := r.f.Start(old.Index)
		time.Sleep(time.Minute)
		v.Attachment = block.AttachmentID{UUID: block.NewUUID()}
		v.Token = kernel.Token("secret-" + block.NewUUID().String())
		r.attachment(v, oneHost)
		before := r.one.Requests()
		if _, err := m.Attach(context.Background(), v.Volume, false); !errors.Is(err, block.ErrPrecondition) || !strings.Contains(err.Error(), "/staging") {
			t.Errorf("Attach while the old device is mounted: %v", err)
		}
		if err := <-dirty; !errors.Is(err, block.ErrIO) || r.one.Requests() != before {
			t.Errorf("a dirty page: %v, %d requests reached the server", err, r.one.Requests()-before)
		}
		unmount()
		time.Sleep(time.Second)
		if d := r.attach(m, v); d.Attachment != v.Attachment {
			t.Errorf("Attach: %+v", d)
		}
		r.detach(m, v)
		r.noResidue()
	})
}

// H75: a metadata reply about the old device arrives after the new attachment has its own device,
// which is unaffected.
func TestH75AnswerAboutTheOldDevice(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v := r.volume()
		r.attach(m, v)
		time.Sleep(time.Second)
		r.md.Slow(300 * time.Millisecond)
		r.one.Kill() // the keeper asks
		time.Sleep(100 * time.Millisecond)
		v.Attachment = block.AttachmentID{UUID: block.NewUUID()}
		v.Token = kernel.Token("secret-" + block.NewUUID().String())
		r.attachment(v, oneHost)
		r.md.Slow(0)
		r.one.Serve()
		r.detach(m, v)
		r.attach(m, v)
		r.one.Kill() // it asks again, and has the first answer by now
		time.Sleep(500 * time.Millisecond)
		r.one.Serve()
		time.Sleep(10 * time.Second)
		if c, err := condition(m, v); err != nil || c.Health != kernel.Connected {
			t.Errorf("%+v, %v", c, err)
		}
		r.detach(m, v)
	})
}
