package scenario

import (
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/gabion-storage/gabion/nbd/kernel"
	"github.com/gabion-storage/gabion/test/vm/lab"
)

func rateLimits() []lab.Scenario {
	return []lab.Scenario{
		{Name: "rate/full-queue", Run: fullQueue, CPUs: 2, Timeout: 5 * time.Minute},
		{Name: "rate/online", Run: limitsOnline, Timeout: 5 * time.Minute},
		{Name: "rate/released-device", Run: limitsOfAReleasedDevice, Released: true, Once: true, CPUs: 2, Timeout: 5 * time.Minute},
		{Name: "rate/server-dies", Run: serverDiesDuringQueueChange},
	}
}

const reconnectMessages = `timed out|Receive control failed|reconnected socket`

// throttled is a raw device whose volume gets rate limits.
type throttled struct {
	t       *lab.T
	server  *lab.Server
	volume  *lab.Volume
	path    string
	excused int // kernel messages from before the part under test
}

func newThrottled(t *lab.T, s *lab.Server, p *lab.Plugin, name string, limits ...string) *throttled {
	d := &throttled{t: t, server: s, volume: t.Volume(p, p, lab.VolumeSpec{Name: name, Size: 64 * mib, Block: true})}
	d.volume.Create()
	d.set(append(limits, "--durability", "flush")...)
	d.path = d.volume.Up("pod")
	return d
}

func (d *throttled) set(flags ...string) {
	d.server.CLI(append([]string{"volume", "set", d.volume.Name}, flags...)...)
}

// flood keeps so many direct requests outstanding, half of them writes, until stop is called.
func (d *throttled) flood(requests, size int) (done *atomic.Int64, stop func()) {
	f, err := os.OpenFile(d.path, os.O_RDWR|syscall.O_DIRECT, 0)
	d.t.Check(err, "opening the device")
	buffers, err := syscall.Mmap(-1, 0, requests*size, syscall.PROT_READ|syscall.PROT_WRITE, syscall.MAP_ANON|syscall.MAP_PRIVATE)
	d.t.Check(err, "allocating buffers")
	var stopped atomic.Bool
	var workers sync.WaitGroup
	done = new(atomic.Int64)
	for i := range requests {
		transfer := []func([]byte, int64) (int, error){f.WriteAt, f.ReadAt}[i%2] // so that neighbours do not merge
		workers.Go(func() {
			for !stopped.Load() {
				if _, err := transfer(buffers[i*size:][:size], int64(i*size)); err != nil {
					d.t.Errorf("a request failed: %v", err)
					return
				}
				done.Add(1)
			}
		})
	}
	stop = sync.OnceFunc(func() {
		stopped.Store(true)
		workers.Wait()
		_ = f.Close()
		_ = syscall.Munmap(buffers)
	})
	d.t.Cleanup(stop)
	return done, stop
}

func (d *throttled) overruns() float64 { return d.server.Metric("gabion_volume_limit_overruns_total") }

// obeys checks that the server throttles the device, and that a counter grows no faster than limit.
func (d *throttled) obeys(what, counter string, limit float64) {
	const span = 10 * time.Second
	throttled := func() float64 { return d.server.Metric("gabion_volume_throttled_seconds_total") }
	before := throttled()
	d.t.Eventually(time.Minute, "the device is throttled", func() bool {
		d.t.Pause(200 * time.Millisecond)
		return throttled() > before+1
	})
	began, count := time.Now(), d.server.Metric(counter)
	d.t.Pause(span)
	rate := (d.server.Metric(counter) - count) / time.Since(began).Seconds() / limit
	d.t.Figure("%s: %.0f %% of the limit", what, 100*rate)
	if rate > 1.1 || rate == 0 || d.overruns() > 0 {
		d.t.Errorf("%s: the device ran at %.0f %% of its limit, with %.0f overruns", what, 100*rate, d.overruns())
	}
}

// undisturbed checks that no request failed or timed out, and that the device never reconnected.
func (d *throttled) undisturbed() {
	d.t.NoIOErrors()
	for _, line := range d.t.KernelLines(reconnectMessages)[d.excused:] {
		d.t.Errorf("kernel: %s", line)
	}
}

// fullQueue: more requests than the driver has tags, at the lowest limits.
func fullQueue(t *lab.T) {
	s, p := cluster(t)
	d := newThrottled(t, s, p, "v", "--iops", "100")
	_, stop := d.flood(300, 4096)
	d.obeys("100 IOPS", "gabion_volume_request_seconds_count", 100)
	stop()
	d.set("--iops", "unlimited", "--throughput", "5")
	_, stop = d.flood(40, mib)
	d.obeys("5 MiB/s", "gabion_volume_bytes_total", 5*mib)
	stop()
	d.undisturbed()
}

// limitsOnline: a limit arrives under a full queue while no plugin runs, and is lifted again.
func limitsOnline(t *lab.T) {
	s, p := cluster(t)
	d := newThrottled(t, s, p, "v")
	p.Kill()
	done, stop := d.flood(32, mib) // 6 s at the limit
	d.set("--throughput", "5")
	d.obeys("5 MiB/s", "gabion_volume_bytes_total", 5*mib)
	p.Start()
	d.set("--throughput", "unlimited")
	count := done.Load()
	t.Eventually(time.Minute, "the queue turns over", func() bool { return done.Load() > count+96 })
	stop()
	d.undisturbed()
}

// limitsOfAReleasedDevice: the server exceeds a limit rather than let a device time out.
func limitsOfAReleasedDevice(t *lab.T) {
	s, p, upgrade := olderCluster(t)
	d := newThrottled(t, s, p, "v")
	upgrade()
	awaitOlderDevice(t, p, d.volume)
	// At the limit, this queue lasts longer than block.MaxThrottleDelay. A busy emulator needs more
	// than the device's timeout for a much longer queue, and sometimes for the first writes.
	const queued = 64
	d.set("--iops", "100")
	done, stop := d.flood(queued, 4096)
	exceed := func() {
		count, overruns := done.Load(), d.overruns()
		t.Eventually(time.Minute, "the server exceeds the limit, and the queue turns over", func() bool {
			return done.Load() > count+4*queued && d.overruns() > overruns
		})
	}
	exceed()
	d.excused = len(t.KernelLines(reconnectMessages))
	exceed()
	stop()
	d.undisturbed()
}

// serverDiesDuringQueueChange: the change waits for requests that only a reconnect can complete.
func serverDiesDuringQueueChange(t *lab.T) {
	s, p := cluster(t)
	d := newThrottled(t, s, p, "v")
	index, err := strconv.Atoi(strings.TrimPrefix(d.volume.Device(), "nbd"))
	t.Check(err, "the device's number")
	linux, backend := kernel.NewLinux(), d.volume.Queue("backend")
	defer func() { _ = linux.Close() }()
	d.server.Kill()
	_, stop := d.flood(4, 4096)
	t.Eventually(time.Minute, "requests wait", func() bool { return linux.InFlight(index) > 0 || lab.Parked(os.Getpid()) >= 4 })
	changed := make(chan error, 1)
	go func() { changed <- linux.SetAttribute(index, backend, "queue/nr_requests", 4) }() // it freezes the queue on every kernel
	t.Eventually(time.Minute, "the change has begun", func() bool {
		n, err := linux.Node(index)
		return err == nil && n.BlockSize == 0
	})
	d.server.Start()
	t.Eventually(time.Minute, "the device reconnects and the change ends", func() bool { return len(changed) > 0 })
	t.Check(<-changed, "changing the queue")
	stop()
	t.NoIOErrors()
}
