package scenario

import (
	"os"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/test/vm/lab"
)

func slowOrDead() []lab.Scenario {
	return []lab.Scenario{
		{Name: "slow/request", Run: slowRequest},
		{Name: "slow/lone-flush", Run: frozenUnderALoneFlush},
		{Name: "slow/black-hole", Run: blackHole},
		{Name: "slow/outage-limit", Run: sentRequestMeetsTheLimit},
		{Name: "slow/kernel-log", Run: quietKernelLog, Timeout: 5 * time.Minute},
		{Name: "slow/no-quorum", Run: quietWithoutAQuorum, Timeout: 5 * time.Minute},
		{Name: "slow/full-disk", Run: quietOnAFullDisk, Timeout: 5 * time.Minute},
		{Name: "mtu/control-ports", Run: smallControlSegments},
		{Name: "upgrade/devices", Run: devicesThroughAnUpgrade, Released: true, CPUs: 2, Timeout: 5 * time.Minute},
		{Name: "sockets/one-or-two", Run: oneSocketOrTwo, Released: true, CPUs: 2, Long: true, Timeout: 10 * time.Minute},
	}
}

// impatient is the binary of the last release without patient devices. It needs Scenario.Released.
const impatient = lab.Released + "-impatient"

// olderCluster starts a server and a plugin of the impatient release, which gives a device a socket for
// each CPU, and a request timeout. upgrade stops both, and then starts the new binary.
func olderCluster(t *lab.T, flags ...string) (s *lab.Server, p *lab.Plugin, upgrade func()) {
	t.LoadDriver()
	t.Binary = impatient
	s, p = t.Server(flags...), t.Plugin()
	return s, p, func() {
		p.Kill()
		s.Process().Terminate(time.Minute)
		t.Binary = lab.Gabion
		s.Start()
		p.Start()
	}
}

// awaitOlderDevice waits until a plugin has reconnected the two sockets of a device of olderCluster.
func awaitOlderDevice(t *lab.T, p *lab.Plugin, v *lab.Volume) {
	t.Eventually(time.Minute, "the device has two connections again", func() bool {
		return p.Reconnects(v) > 0 && len(t.Net().Connections()) == 2
	})
}

func awaitTimer(t *lab.T, v *lab.Volume, milliseconds string) {
	t.Eventually(20*time.Second, "a timer of "+milliseconds+" ms", func() bool { return v.Queue("queue/io_timeout") == milliseconds })
}

// writeLater starts a direct write, and returns its outcome.
func writeLater(f *os.File) <-chan error {
	written := make(chan error, 1)
	go func() {
		_, err := f.WriteAt(lab.AlignedBlock(), 0)
		written <- err
	}()
	return written
}

// slowRequest: a write waits for 10 s at a live server, also after a resize, and is sent once.
func slowRequest(t *lab.T) {
	s, p := cluster(t, lab.Everywhere()...)
	v := t.Volume(p, p, lab.VolumeSpec{Name: "raw", Size: 16 * mib, Block: true})
	v.Up("pod")
	v.Expand(32 * mib)
	awaitTimer(t, v, "1000")
	device := openDevice(t, v)
	s.Arm(lab.Fault{Point: "primary.write", Match: v.ID, Hold: true})
	written := writeLater(device)
	s.AwaitHit("primary.write")
	t.Pause(10 * time.Second)
	hits := s.Hits("primary.write")
	s.Disarm("")
	t.Await(written, 10*time.Second, "the slow write")
	if lines := t.KernelLines(reconnectMessages); hits != 1 || p.Reconnects(v) > 0 || len(lines) > 0 {
		t.Errorf("the write arrived %d times, with %d reconnects: %q", hits, p.Reconnects(v), lines)
	}
	t.Figure("the kernel has logged the write %d times", len(t.KernelLines("stuck request")))
	t.NoIOErrors()
	t.Check(device.Close(), "closing the device")
}

func expectQuietKernel(t *lab.T, what string, span time.Duration) {
	before := len(t.KernelLines("nbd"))
	t.Pause(span)
	rate := float64(len(t.KernelLines("nbd"))-before) / span.Seconds()
	if t.Figure("%s: %.1f kernel log lines a second", what, rate); rate > 10 {
		t.Errorf("%s: the kernel logs too much", what)
	}
}

// quietWithoutAQuorum: the device's server runs, but has lost both other servers.
func quietWithoutAQuorum(t *lab.T) {
	t.LoadDriver()
	servers := t.NewRacks()
	for _, s := range servers {
		s.Start()
	}
	p := t.Plugin()
	v := t.Volume(p, p, lab.VolumeSpec{Name: "v", Size: 16 * mib, Block: true, Parameters: map[string]string{"replicas": "3"}})
	v.Create()
	v.Publish()
	awaitCLI(t, servers[0], "volume", "move", v.Name, "--to", servers[0].Node())
	v.Stage()
	d := &throttled{t: t, volume: v, path: v.PublishTo("pod")}
	t.Write(d.path, "allocated")
	t.Eventually(time.Minute, "all servers vote", func() bool {
		t.Pause(time.Second)
		status, _ := servers[0].TryCLI("status", "-o", "json") // a warning fails the command
		return strings.Contains(status, "; survives")
	})
	servers[1].Kill()
	servers[2].Kill()
	done, stop := d.flood(128, 4096)
	t.Eventually(90*time.Second, "the driver takes its requests back", func() bool { return v.Queue("queue/io_timeout") == "2000" })
	t.Pause(3 * time.Second) // for the timers of the sent requests
	expectQuietKernel(t, "no quorum", 15*time.Second)
	before := done.Load()
	servers[1].Start()
	servers[2].Start()
	t.Eventually(time.Minute, "the requests continue", func() bool { return done.Load() > before+256 })
	stop()
	t.NoIOErrors()
}

// quietOnAFullDisk: 100 writes wait for space, while the device goes on reading.
func quietOnAFullDisk(t *lab.T) {
	s, p, makeRoom := full(t, 4)
	v := newThrottled(t, s, p, "v").volume
	device := openDevice(t, v)
	var writers errgroup.Group
	for i := range int64(100) {
		writers.Go(func() (err error) {
			for off := i << 19; off < (i+1)<<19 && err == nil; off += 2 * 4096 { // 25 MiB in all, which cannot merge
				_, err = device.WriteAt(lab.AlignedBlock(), off)
			}
			return err
		})
	}
	blocked := func(what string) {
		t.Eventually(2*time.Minute, "a request timeout", func() bool { t.Pause(time.Second); return v.Queue("queue/io_timeout") == "2000" })
		t.Pause(3 * time.Second) // for the timers of the sent requests
		expectQuietKernel(t, what, 20*time.Second)
		read := make(chan error, 1)
		go func() { _, err := device.ReadAt(lab.AlignedBlock(), 60*mib); read <- err }()
		t.Await(read, 10*time.Second, "%s: a read", what)
	}
	blocked("a full disk")
	if n := strings.Count(s.CLI("events", "-o", "json"), "VolumeWaitsForSpace"); n != 1 {
		t.Errorf("the history shows the wait %d times", n)
	}
	p.Restart()
	blocked("a new plugin")
	makeRoom()
	t.Check(writers.Wait(), "the writes")
	t.NoIOErrors()
	t.Check(device.Close(), "closing the device")
}

// quietKernelLog: a full queue logs at most ten lines a second, in an outage and at a rate limit.
func quietKernelLog(t *lab.T) {
	s, p := cluster(t, lab.Everywhere()...)
	d := newThrottled(t, s, p, "v")
	s.Process().Freeze()
	done, stop := d.flood(128, 4096)
	awaitTimer(t, d.volume, "2000")
	t.Pause(3 * time.Second) // for the timers of the sent requests
	expectQuietKernel(t, "a frozen server", 10*time.Second)
	s.Process().Thaw()
	t.Eventually(time.Minute, "the requests continue", func() bool { return done.Load() > 128 })
	stop()

	d.set("--throughput", "5")
	done, stop = d.flood(128, 256<<10)
	t.Eventually(time.Minute, "a longer timer", func() bool { return d.volume.Queue("queue/io_timeout") == "30000" })
	queued := done.Load() + 2*128
	t.Eventually(time.Minute, "the earlier requests have ended", func() bool { return done.Load() > queued })
	expectQuietKernel(t, "a rate limit", 15*time.Second)
	stop()
	t.NoIOErrors()
}

// blackHole: the device's connection loses all packets, while the server greets new ones. That
// happens once before a write is sent, and once after it was acknowledged.
func blackHole(t *lab.T) {
	s, p := cluster(t, lab.Everywhere()...)
	v := t.Volume(p, p, lab.VolumeSpec{Name: "raw", Size: 16 * mib, Block: true})
	v.Up("pod")
	t.Settle()
	device := openDevice(t, v)
	for _, acknowledged := range []bool{false, true} {
		var written <-chan error
		t.Eventually(10*time.Second, "only the device is connected", func() bool { return len(t.Net().Connections()) == 1 })
		mine := t.Net().Connections()[0]
		if acknowledged {
			s.Arm(lab.Fault{Point: "primary.write", Match: v.ID, Hold: true})
			written = writeLater(device)
			s.AwaitHit("primary.write")
			t.Pause(time.Second) // for a delayed acknowledgement
		}
		began := time.Now()
		t.Net().CutOff(mine)
		if s.Disarm(""); !acknowledged {
			written = writeLater(device)
		}
		t.Await(written, 25*time.Second, "the write")
		t.Figure("acknowledged before the cut %v: the write ended after %.1f s", acknowledged, time.Since(began).Seconds())
		t.Net().Join()
	}
	t.NoIOErrors()
	t.Check(device.Close(), "closing the device")
}

// sentRequestMeetsTheLimit: the outage limit also ends a request that was sent before the outage.
func sentRequestMeetsTheLimit(t *lab.T) {
	const limit = 10 * time.Second
	t.LoadDriver()
	s := t.Server(lab.Everywhere()...)
	p := t.Plugin("--outage-limit", limit.String())
	v := t.Volume(p, p, lab.VolumeSpec{Name: "raw", Size: 16 * mib, Block: true})
	v.Up("pod")
	t.Settle()
	device := openDevice(t, v)
	s.Arm(lab.Fault{Point: "primary.write", Match: v.ID, Hold: true})
	written := writeLater(device)
	s.AwaitHit("primary.write")
	began := time.Now()
	s.Kill()
	t.Eventually(limit+20*time.Second, "the write ends", func() bool { return len(written) > 0 })
	t.Refused(<-written, "a write beyond the limit")
	if took := time.Since(began); took < limit {
		t.Errorf("the write failed after %v; the limit is %v", took, limit)
	}
	s.Start()
	t.Eventually(30*time.Second, "the device works again", func() bool { return <-writeLater(device) == nil })
	awaitTimer(t, v, "1000")
	t.Check(device.Close(), "closing the device")
}

// devicesThroughAnUpgrade: a device of the impatient release keeps its sockets and its timeout through
// a full stop for the upgrade, a failover, and a rollback of the plugin to the newest release.
func devicesThroughAnUpgrade(t *lab.T) {
	s, p, upgrade := olderCluster(t)
	old := t.Volume(p, p, lab.VolumeSpec{Name: "old", Size: 64 * mib})
	places := []string{old.Up("pod")}
	upgrade()
	awaitOlderDevice(t, p, old)
	recent := t.Volume(p, p, lab.VolumeSpec{Name: "new", Size: 64 * mib})
	l := t.Load(append(places, recent.Up("pod"))...)
	same := func() {
		awaitTimer(t, old, "3000")
		awaitTimer(t, recent, "1000")
		t.Eventually(20*time.Second, "two connections and one", func() bool { return len(t.Net().Connections()) == 2+1 })
	}
	same()
	l.Outage("the server restarted", func() { s.Restart(lab.AddrB) })
	l.Outage("the server frozen", func() {
		s.Process().Freeze()
		awaitClosed(t)
		s.Process().Thaw()
	})
	same()
	l.Outage("the plugin rolled back while the server restarts", func() {
		p.Kill()
		s.Restart(lab.AddrA)
		t.Binary = lab.Released
		p.Start()
		t.Binary = lab.Gabion
	})
	same()
	p.Restart()
	l.Stop()
	t.NoIOErrors()
	for _, v := range []*lab.Volume{old, recent} {
		v.Down()
		s.CheckImage(v)
	}
}

// oneSocketOrTwo prints the throughput of a device with one socket, relative to one with a socket
// for each CPU. It alternates between them, so that both meet the same noise.
func oneSocketOrTwo(t *lab.T) {
	s, p, upgrade := olderCluster(t)
	two := newThrottled(t, s, p, "two")
	upgrade()
	awaitOlderDevice(t, p, two.volume)
	one := newThrottled(t, s, p, "one")
	for _, load := range []struct{ requests, size int }{{32, 4096}, {8, mib}} {
		rate := func(d *throttled) float64 {
			done, stop := d.flood(load.requests, load.size)
			defer stop()
			t.Pause(time.Second)
			began, before := time.Now(), done.Load()
			t.Pause(3 * time.Second)
			return float64(done.Load()-before) / time.Since(began).Seconds()
		}
		var ratios []float64
		for range 7 {
			ratios = append(ratios, rate(one)/rate(two))
		}
		slices.Sort(ratios)
		t.Figure("%d requests of %d KiB: one socket has %.2f of two sockets' rate; all rounds: %.2f", load.requests, load.size>>10, ratios[len(ratios)/2], ratios)
	}
}

// The kernel does not count a flush as in flight. The plugin must find its frozen server anyway.
func frozenUnderALoneFlush(t *lab.T) {
	s, p := cluster(t, lab.Everywhere()...)
	v := t.Volume(p, p, lab.VolumeSpec{Name: "raw", Size: 16 * mib, Block: true})
	v.Up("pod")
	t.Settle()
	device := openDevice(t, v)
	t.Await(writeLater(device), 10*time.Second, "a write")
	s.Process().Freeze()
	flushed := make(chan error, 1)
	go func() { flushed <- device.Sync() }()
	t.Eventually(10*time.Second, "the plugin gives the connection up", func() bool { return p.GaveUp(v) })
	s.Process().Thaw()
	t.Await(flushed, 30*time.Second, "the flush")
	t.NoIOErrors()
	t.Check(device.Close(), "closing the device")
}
