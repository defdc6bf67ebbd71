package kernel_test

import (
	"bytes"
	"context"
	"errors"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/fault"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/nbd/kernel"
	"github.com/gabion-storage/gabion/nbd/kernel/kerneltest"
)

// slack is how far a stall may exceed the outage, or the driver's timer if that is longer.
const slack = time.Second

// B029: the server is killed under load 20 times, and comes back here or elsewhere.
func TestB029ServerKilled(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v := r.volume(r.one, r.two)
		r.attachment(v, oneHost, another)
		r.two.Kill()
		d := r.attach(m, v)
		l := r.load(d.Index)
		here, there := r.one, r.two
		const outage = 2 * time.Second
		for i := range 20 {
			time.Sleep(timer + rand.N(time.Second)) // one outage at a time
			here.Kill()
			time.Sleep(rand.N(outage))
			if i%2 == 1 {
				here, there = there, here
			}
			here.Serve()
			testkit.Eventually(t, 2*time.Second, "connected", func() bool { return health(m, v) == "connected" })
		}
		l.end(t, timer+slack)
		r.detach(m, v)
		r.noResidue()
	})
}

// B030, H83: the primary is silent, its host alive, and another takes the volume
// over. The old sockets are ended, and the new server gets the device's requests.
func TestB030TrafficMoves(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v := r.volume(r.one, r.two)
		d := r.attach(m, v)
		l := r.load(d.Index)
		time.Sleep(time.Second)
		r.one.Stop()
		r.attachment(v, another)
		testkit.Eventually(t, timer+slack, "requests at the new server", func() bool { return r.two.Requests() > 0 })
		l.end(t, timer+slack)
		before := r.one.Requests()
		r.one.Serve() // its return changes nothing
		time.Sleep(time.Minute)
		if err := <-r.f.Start(d.Index); err != nil || r.one.Requests() != before || health(m, v) != "connected" {
			t.Errorf("after the old server's return: %v, %d requests there, %s", err, r.one.Requests()-before, health(m, v))
		}
		r.detach(m, v)
		r.noResidue()
	})
}

// B030: the metadata names another primary while both servers are healthy. The device moves without
// waiting for the timeout T.
func TestB030PlannedMove(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v := r.volume(r.one, r.two)
		d := r.attach(m, v)
		r.attachment(v, another, oneHost)
		l := r.load(d.Index)
		time.Sleep(time.Second)
		m.Moved(v.Volume)
		testkit.Eventually(t, 100*time.Millisecond, "a move", func() bool { return r.two.Sessions() == r.perDevice() })
		time.Sleep(time.Second)
		l.end(t, 100*time.Millisecond) // nothing was in flight on the old sockets
		before := r.two.Requests()
		if err := <-r.f.Start(d.Index); err != nil || r.two.Requests() != before+1 {
			t.Errorf("a request: %v, %d at the new server", err, r.two.Requests()-before)
		}
		// A device does not leave a working server for an unreachable primary.
		r.one.Kill()
		r.attachment(v, oneHost, another)
		sessions := r.two.Sessions()
		l = r.slowLoad(d.Index, 100*time.Millisecond)
		time.Sleep(5 * time.Minute)
		l.end(t, 100*time.Millisecond)
		if r.two.Sessions() != sessions {
			t.Errorf("%d connections were opened for nothing", r.two.Sessions()-sessions)
		}
		r.detach(m, v)
		r.noResidue()
	})
}

// B030: ten moves within ten seconds.
func TestB030TenMoves(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v := r.volume(r.one, r.two)
		r.attachment(v, oneHost, another)
		d := r.attach(m, v)
		l := r.load(d.Index)
		for i := range 10 {
			old, now := r.one, r.two
			if i%2 == 1 {
				old, now = now, old
			}
			before := now.Requests()
			old.Kill()
			time.Sleep(time.Second)
			old.Serve()
			r.attachment(v, map[bool]string{true: oneHost, false: another}[i%2 == 1])
			if err := <-r.f.Start(d.Index); err != nil || i == 0 && now.Requests() == before {
				t.Errorf("move %d: %v", i, err)
			}
		}
		l.end(t, 10*time.Second+timer+slack) // a request may meet the end of its sockets several times, and then waits for its timer
		r.detach(m, v)
		r.noResidue()
	})
}

// B033: the server and the plugin are down at the same time.
func TestB033BothAway(t *testing.T) {
	t.Parallel()
	for _, away := range []time.Duration{20 * time.Second, time.Minute, 85 * time.Second} {
		serialBubble(t, func(t *testing.T, r *rig) {
			m, stop := r.run(func(c *kernel.Config) { c.DeadTimeout = 90 * time.Second })
			v := r.volume()
			d := r.attach(m, v)
			l := r.load(d.Index)
			time.Sleep(time.Second)
			stop()
			r.one.Kill()
			time.Sleep(away)
			r.one.Serve()
			m, stop = r.run()
			defer stop()
			time.Sleep(10 * time.Second)
			l.end(t, away+slack)
			r.detach(m, v)
			r.noResidue()
		})
	}
}

// B035: the network is gone for a while.
func TestB035PacketsDropped(t *testing.T) {
	t.Parallel()
	for _, away := range []time.Duration{time.Second, 10 * time.Second, 45 * time.Second, 90 * time.Second} {
		serialBubble(t, func(t *testing.T, r *rig) {
			m, stop := r.run()
			defer stop()
			v := r.volume()
			d := r.attach(m, v)
			l := r.load(d.Index)
			time.Sleep(time.Second)
			r.one.Drop()
			time.Sleep(away)
			r.one.Serve()
			time.Sleep(10 * time.Second)
			l.end(t, max(away, timer)+slack)
			if n := r.one.Sessions(); n > 8 {
				t.Errorf("%d connections: more than one move", n)
			}
			r.detach(m, v)
			r.noResidue()
		})
	}
}

// B036: an idle device stays as it is.
func TestB036Idle(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v := r.volume()
		d := r.attach(m, v)
		time.Sleep(15 * time.Minute)
		if err := <-r.f.Start(d.Index); err != nil || r.one.Sessions() != r.perDevice() || r.f.Calls("reconfigure") > 1 {
			t.Errorf("after 15 minutes: %v, %d connections, %d changes", err, r.one.Sessions(), r.f.Calls("reconfigure"))
		}
		r.detach(m, v)
	})
}

// H05: one of four sockets dies, and two managers race to reconnect. In the end all sockets belong
// to one session.
func TestH05OneOfFourSockets(t *testing.T) {
	bubble(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		other, stopOther := r.run()
		defer stopOther()
		v := r.volume()
		d := r.attach(m, v)
		l := r.load(d.Index)
		time.Sleep(time.Second)
		r.one.CloseOne(v)
		testkit.Eventually(t, timer, "connected", func() bool { return r.one.Sessions() > 4 && health(m, v) == "connected" })
		time.Sleep(time.Minute)
		if n := r.one.Sessions(); n != 8 || r.f.Established() != 4 {
			t.Errorf("%d connections were made, %d stand", n, r.f.Established())
		}
		l.end(t, timer+slack)
		r.detach(other, v)
		r.noResidue()
	})
}

// H84: the server answers nothing for an hour, but takes sessions: no error, at most one move per
// T.
func TestH84Parked(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v, w := r.volume(), r.volume()
		d, e := r.attach(m, v), r.attach(m, w)
		r.one.Park(v, true)
		l := r.load(d.Index)
		healthy := r.slowLoad(e.Index, 200*time.Millisecond)
		time.Sleep(time.Hour)
		moves := r.one.Sessions()/r.perDevice() - 2
		if most := int(time.Hour / timer); moves > most {
			t.Errorf("%d moves in an hour", moves)
		}
		t.Logf("%d moves", moves)
		healthy.end(t, 100*time.Millisecond)
		r.one.Park(v, false)
		time.Sleep(10 * time.Second)
		l.end(t, time.Hour+timer+slack)
		r.detach(m, v)
		r.detach(m, w)
		r.noResidue()
	})
}

// H85: the plugin is down for an hour, during which the primary changes and the volume grows.
func TestH85PluginAway(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		v := r.volume(r.one, r.two)
		d := r.attach(m, v)
		l := r.slowLoad(d.Index, 200*time.Millisecond)
		stop()
		time.Sleep(30 * time.Minute)
		if stall := l.stall(); stall > 100*time.Millisecond {
			t.Errorf("a stall of %v while only the plugin is away", stall)
		}
		r.one.Kill()
		r.f.Change(func() { v.Size = 2 * gib })
		r.attachment(v, another)
		time.Sleep(30 * time.Minute)
		m, stop = r.run()
		defer stop()
		testkit.Eventually(t, slack, "connected", func() bool { return health(m, v) == "connected" })
		if now, err := m.Find(v.Volume); err != nil || now.Size != gib {
			t.Errorf("the move changed the size: %+v, %v", now, err)
		}
		if now, err := m.Resize(context.Background(), v.Volume, 2*gib); err != nil || now.Size != 2*gib {
			t.Errorf("Resize: %+v, %v", now, err)
		}
		l.end(t, 30*time.Minute+slack)
		r.detach(m, v)
		r.noResidue()
	})
}

// B047: repeatedly killing the plugin does not affect I/O, and the next plugin handles a server
// failure.
func TestB047PluginRestarts(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		var volumes []*kerneltest.Volume
		var loads []*load
		for range 20 {
			v := r.volume()
			volumes = append(volumes, v)
			loads = append(loads, r.slowLoad(r.attach(m, v).Index, 50*time.Millisecond))
		}
		for range 20 {
			stop()
			time.Sleep(rand.N(10 * time.Second))
			m, stop = r.run()
			time.Sleep(rand.N(10 * time.Second))
		}
		defer stop()
		for _, l := range loads {
			if stall := l.stall(); stall > 50*time.Millisecond {
				t.Errorf("a stall of %v", stall)
			}
		}
		if n := r.one.Sessions(); n != 20*r.perDevice() {
			t.Errorf("%d connections", n)
		}
		r.one.Kill()
		time.Sleep(time.Second)
		r.one.Serve()
		time.Sleep(5 * time.Second)
		for i, l := range loads {
			l.end(t, timer+slack)
			r.detach(m, volumes[i])
		}
		r.noResidue()
	})
}

// However the metadata service fails, a device reconnects to the servers by its local record.
func TestMetadataAway(t *testing.T) {
	t.Parallel()
	for _, hang := range []bool{false, true} {
		serialBubble(t, func(t *testing.T, r *rig) {
			m, stop := r.run()
			v := r.volume()
			d := r.attach(m, v)
			stop()
			r.md.Away(!hang, hang)
			m, stop = r.run()
			defer stop()
			l := r.load(d.Index)
			r.one.Kill()
			time.Sleep(20 * time.Second)
			r.one.Serve()
			time.Sleep(5 * time.Second)
			l.end(t, 20*time.Second+slack)
			r.detach(m, v)
			r.noResidue()
		})
	}
}

// Lost local state is recovered from the kernel and the metadata. Old sockets end when their server
// closes them.
func TestStateLost(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		v := r.volume(r.one, r.two)
		d := r.attach(m, v)
		stop()
		r.dir = stateDir(t)
		m, stop = r.run()
		defer stop()
		l := r.load(d.Index)
		time.Sleep(10 * time.Second)
		if health(m, v) != "connected" {
			t.Error(health(m, v))
		}
		r.one.Kill()
		r.attachment(v, another)
		time.Sleep(10 * time.Second)
		l.end(t, timer+slack)
		if all := len(r.records()); all != 1 {
			t.Errorf("%d records", all)
		}
		r.detach(m, v)
		r.noResidue()
	})
}

// The local state is lost and the attachment has ended. The device is left alone, and the log
// suggests a way to remove it that involves no other node's attachment.
func TestStateLostLeftAlone(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		v := r.volume()
		d := r.attach(m, v)
		stop()
		r.dir = stateDir(t)
		r.md.Remove(v.Volume)
		var log bytes.Buffer
		r.log = &log
		_, stop = r.run()
		time.Sleep(10 * time.Second)
		stop()
		if !strings.Contains(log.String(), "ignoring a device") || !strings.Contains(log.String(), "`gabion detach --give-up /dev/nbd0` removes it") {
			t.Error(log.String())
		}
		if err := <-r.f.Start(d.Index); err != nil {
			t.Errorf("it was touched: %v", err)
		}
	})
}

// A change to the record of a healthy device, with no call in progress, is noticed before its
// server fails.
func TestRecordChanges(t *testing.T) {
	for name, change := range map[string]func(path string) error{
		"lost": os.Remove,
		"a detach was cut off": func(path string) error {
			p, err := os.ReadFile(path)
			if err != nil {
				return err
			}
			return os.WriteFile(path, bytes.Replace(p, []byte(`"connected"`), []byte(`"ending"`), 1), 0o600)
		},
	} {
		t.Run(name, func(t *testing.T) {
			bothKinds(t, func(t *testing.T, r *rig) {
				m, stop := r.run()
				defer stop()
				v := r.volume()
				d := r.attach(m, v)
				unmount := r.f.Mount(d.Index, "/mnt")
				time.Sleep(10 * time.Second)
				for _, name := range r.records() {
					testkit.Check(t, change(filepath.Join(r.dir, name)))
				}
				r.keeps(m, v, d)
				unmount()
				r.detach(m, v)
				r.noResidue()
			})
		})
	}
}

// The state directory is removed while a device is in use. The device still reconnects, and its
// record is recreated.
func TestStateGoes(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v := r.volume()
		d := r.attach(m, v)
		l := r.load(d.Index)
		time.Sleep(time.Second) // until no operation on the device is pending
		testkit.Check(t, os.RemoveAll(r.dir))
		r.one.Kill()
		r.one.Serve()
		time.Sleep(10 * time.Second)
		l.end(t, timer+slack)
		if n := len(r.records()); n != 1 || health(m, v) != "connected" {
			t.Errorf("%d records, %s", n, health(m, v))
		}
		r.detach(m, v)
		r.noResidue()
	})
}

// The driver notices closed sockets late, or sends no event for them.
func TestEventsLost(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v := r.volume()
		d := r.attach(m, v)
		l := r.load(d.Index)
		r.f.Mute(true)
		r.one.Kill()
		r.one.Serve()
		time.Sleep(10 * time.Second)
		l.end(t, timer+slack)
		r.detach(m, v)
	})
}

// A server's export information is also validated for an existing device.
func TestB170ServerLiesLater(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v := r.volume()
		d := r.attach(m, v)
		for name, lie := range map[string]func(*client.Export){
			"smaller":      func(e *client.Export) { e.Size -= 4096 },
			"no trim":      func(e *client.Export) { e.Flags &^= 1 << 5 },
			"read-only":    func(e *client.Export) { e.Flags |= 1 << 1 },
			"odd size":     func(e *client.Export) { e.Size += 512 },
			"no multiconn": func(e *client.Export) { e.Flags &^= 1 << 8 },
		} {
			r.one.Say(lie)
			r.one.Kill()
			r.one.Serve()
			l := r.load(d.Index)
			time.Sleep(10 * time.Second)
			if c, _ := condition(m, v); c.Health != kernel.Waiting {
				t.Errorf("%s: %v %s", name, c.Health, c.Reason)
			}
			r.one.Say(nil)
			time.Sleep(5 * time.Second)
			l.end(t, 11*time.Second)
		}
		r.detach(m, v)
		r.noResidue()
	})
}

// B031: a resize against a silent server fails retryably, blocks no other device, and succeeds
// later.
func TestB031ResizeOfASilentServer(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v := r.volume()
		w := r.volume(r.two)
		r.attachment(w, another)
		d := r.attach(m, v)
		r.f.Change(func() { v.Size = 2 * gib })
		r.attachment(v, oneHost)
		r.one.Stop()
		stopped := time.Now()
		var loads []*load
		for range 32 {
			loads = append(loads, r.load(d.Index))
		}
		time.Sleep(100 * time.Millisecond)
		begin := time.Now()
		if _, err := m.Resize(context.Background(), v.Volume, 2*gib); !errors.Is(err, block.ErrUnavailable) || time.Since(begin) > 2*time.Second {
			t.Errorf("Resize after %v: %v", time.Since(begin), err)
		}
		begin = time.Now()
		r.attach(m, w)
		r.detach(m, w)
		if took := time.Since(begin); took > time.Second {
			t.Errorf("another volume's attach and detach took %v", took)
		}
		time.Sleep(20 * time.Second)
		r.one.Serve()
		outage := time.Since(stopped)
		time.Sleep(5 * time.Second)
		if now, err := m.Resize(context.Background(), v.Volume, 2*gib); err != nil || now.Size != 2*gib {
			t.Errorf("Resize later: %+v, %v", now, err)
		}
		for _, l := range loads {
			l.end(t, outage+slack)
		}
		if r.f.DeadTimeout(d.Index) != 24*time.Hour {
			t.Errorf("its patience is %v", r.f.DeadTimeout(d.Index))
		}
		r.detach(m, v)
		r.noResidue()
	})
}

// A device grows under load, never shrinks, and not beyond what is served.
func TestResize(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v := r.volume()
		if _, err := m.Resize(context.Background(), v.Volume, gib); !errors.Is(err, block.ErrNotFound) {
			t.Errorf("without a device: %v", err)
		}
		d := r.attach(m, v)
		l := r.load(d.Index)
		if _, err := m.Resize(context.Background(), v.Volume, 2*gib); !errors.Is(err, block.ErrUnavailable) {
			t.Errorf("before it has grown: %v", err)
		}
		r.f.Change(func() { v.Size = 3 * gib })
		r.attachment(v, oneHost)
		for _, size := range []int64{0, 2 * gib, 3 * gib, gib, 0} {
			if now, err := m.Resize(context.Background(), v.Volume, size); err != nil || now.Size != 3*gib {
				t.Errorf("to %d: %+v, %v", size, now, err)
			}
		}
		l.end(t, 100*time.Millisecond)
		r.detach(m, v)
	})
}

// The process is killed before it restores a device's timeout after a resize. The next process
// restores it.
func TestResizeKilled(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m := r.manager()
		v := r.volume()
		d := r.attach(m, v)
		r.f.Change(func() { v.Size = 2 * gib })
		r.attachment(v, oneHost)
		r.f.Before("resize", r.fork)
		if _, err := m.Resize(context.Background(), v.Volume, 2*gib); err != nil {
			t.Fatal(err)
		}
		_ = m.Close()
		testkit.Check(t, r.f.Reconfigure(d.Index, v.Backend(), kernel.Change{DeadTimeout: 10 * time.Second}))
		m, stop := r.run()
		defer stop()
		time.Sleep(5 * time.Second)
		if got := r.f.DeadTimeout(d.Index); got != 24*time.Hour {
			t.Errorf("its patience is %v", got)
		}
		r.detach(m, v)
		r.noResidue()
	})
}

// The server falls silent during a resize. The machine hangs for a bounded time, not a day, and the
// caller does not hang.
func TestResizeMeetsSilence(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v := r.volume()
		d := r.attach(m, v)
		r.f.Change(func() { v.Size = 2 * gib })
		r.attachment(v, oneHost)
		r.f.Before("resize", func() { r.one.Drop(); r.f.Start(d.Index) })
		ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
		defer cancel()
		begin := time.Now()
		if _, err := m.Resize(ctx, v.Volume, 2*gib); err == nil || time.Since(begin) > 6*time.Second {
			t.Errorf("Resize after %v: %v", time.Since(begin), err)
		}
		w := r.volume(r.two)
		r.attachment(w, another)
		time.Sleep(time.Minute)
		r.attach(m, w)
		r.one.Serve()
		time.Sleep(10 * time.Second)
		if got := r.f.DeadTimeout(d.Index); got != 24*time.Hour {
			t.Errorf("its patience is %v", got)
		}
		r.detach(m, w)
		r.detach(m, v)
	})
}

// If the driver receives on only its first socket, the sockets are replaced at once: during an
// attach, before the device is used, and after a move.
func TestDeafDriver(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v := r.volume()
		r.f.Stalled = 1
		r.f.Before("connect", func() { // a device manager reads the new device
			go func() {
				testkit.Eventually(t, slack, "a device", func() bool { places, _ := r.f.Places(); return len(places) == 1 })
				<-r.f.Start(0)
			}()
		})
		r.f.Before("reconfigure", func() { r.one.CloseOne(v) }) // replacing the sockets fails, too
		d := r.attach(m, v)
		if places, _ := r.f.Places(); len(places) != 1 {
			t.Errorf("one volume has %d devices", len(places))
		}
		l := r.load(d.Index)
		time.Sleep(time.Minute)
		l.end(t, 100*time.Millisecond)

		r.f.Stalled = 1
		l = r.load(d.Index)
		r.one.Kill()
		time.Sleep(time.Second)
		r.one.Serve()
		time.Sleep(2*timer + slack)
		l.end(t, 2*timer+slack) // a sent request waits for its timer, also on the stalled socket
		l = r.load(d.Index)
		time.Sleep(time.Minute)
		l.end(t, 100*time.Millisecond)
		r.detach(m, v)
		r.noResidue()
	})
}

// A new device that failed verification and could not be removed is found by the next call, which
// creates no second one.
func TestUndoThatFails(t *testing.T) {
	patientBubble(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v, other := r.volume(), r.volume(r.two)
		r.attachment(other, another)
		r.attach(m, other)
		testkit.Check(t, r.faults.Arm(fault.Rule{Point: "kernel.connected", Match: v.Volume.String(), Hold: true, Count: 1}))
		attached := make(chan error, 1)
		go func() {
			_, err := m.Attach(context.Background(), v.Volume, false)
			attached <- err
		}()
		time.Sleep(time.Second)
		release := r.f.Stick("reconfigure") // the driver is busy with another volume
		resized := make(chan error, 1)
		other.Size = 2 * gib
		r.attachment(other, another)
		go func() {
			_, err := m.Resize(context.Background(), other.Volume, other.Size)
			resized <- err
		}()
		time.Sleep(100 * time.Millisecond)
		r.one.Kill()
		r.faults.Clear("kernel.connected")
		time.Sleep(5 * time.Second) // longer than the wait for a disconnect
		r.one.Serve()
		release()
		<-resized
		if err := <-attached; !errors.Is(err, block.ErrUnknown) || errors.Is(err, block.ErrUnavailable) {
			t.Errorf("attaching: %v", err)
		}
		d := r.attach(m, v)
		if places, _ := r.f.Places(); len(places) != 2 {
			t.Errorf("two volumes have %d devices", len(places))
		}
		r.load(d.Index).end(t, slack)
		r.detach(m, v)
		r.detach(m, other)
		r.noResidue()
	})
}

// A silence that ends before the manager can react causes no action.
func TestSilenceThatIsOver(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v := r.volume()
		d := r.attach(m, v)
		l := r.load(d.Index)
		time.Sleep(time.Second)
		sessions := r.one.Sessions()
		r.md.Slow(timer*3/4 + 1500*time.Millisecond)
		attached := make(chan error, 1)
		go func() {
			_, err := m.Attach(context.Background(), v.Volume, false) // holds the volume's turn while the metadata call waits
			attached <- err
		}()
		time.Sleep(100 * time.Millisecond)
		r.one.Park(v, true)
		time.Sleep(timer*3/4 + 300*time.Millisecond)
		r.one.Park(v, false)
		if err := <-attached; err != nil {
			t.Error(err)
		}
		l.end(t, timer)
		if n := r.one.Sessions(); n != sessions {
			t.Errorf("%d sessions became %d", sessions, n)
		}
		r.detach(m, v)
		r.noResidue()
	})
}

// Silence is also detected when a volume's new device has a different number from its last.
func TestSilenceAtANewIndex(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		v := r.volume(r.one, r.two)
		first := r.attach(m, v)
		time.Sleep(2*time.Second + 100*time.Millisecond) // just after a full scan
		r.detach(m, v)
		r.f.Foreign(first.Index, "other")
		r.attachment(v, oneHost, another)
		d := r.attach(m, v)
		if d.Index == first.Index {
			t.Fatal("the index is the same")
		}
		r.one.Stop()
		l := r.load(d.Index)
		time.Sleep(3 * timer)
		l.end(t, timer+2*slack) // the silent server is asked first
		r.detach(m, v)
	})
}
