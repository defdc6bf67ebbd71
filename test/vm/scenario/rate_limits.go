package scenario

import (
	"fmt"
	"os"
	"path/filepath"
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
		{Name: "rate/server-dies", Run: serverDiesDuringQueueChange},
		{Name: "rate/plugin-dies", Run: pluginDiesDuringQueueChange},
	}
}

const reconnectMessages = `timed out|stuck request|Receive control failed|reconnected socket`

// throttled is a raw device whose volume gets rate limits.
type throttled struct {
	t      *lab.T
	server *lab.Server
	plugin *lab.Plugin
	volume *lab.Volume
	path   string
	// atAttach counts the reconnect messages of the attach itself, which replaces stalled receivers.
	atAttach int
}

func newThrottled(t *lab.T, limits ...string) *throttled {
	t.LoadDriver()
	d := &throttled{t: t, server: t.Server(), plugin: t.Plugin()}
	d.volume = t.Volume(d.plugin, d.plugin, lab.VolumeSpec{Name: "v", Size: 64 * mib, Block: true})
	d.volume.Create()
	d.set(append(limits, "--durability", "flush")...)
	d.path = d.volume.Up("pod")
	d.atAttach = len(t.KernelLines(reconnectMessages))
	return d
}

func (d *throttled) set(flags ...string) {
	d.server.CLI(append([]string{"volume", "set", d.volume.Name}, flags...)...)
}

func (d *throttled) sysfs(name string) string {
	text, err := os.ReadFile(filepath.Join("/sys/block", d.volume.Device(), name))
	d.t.Check(err, "reading %s", name)
	return strings.TrimSpace(string(text))
}

func (d *throttled) queue() string {
	return d.sysfs("queue/nr_requests") + " × " + d.sysfs("queue/max_sectors_kb") + " KiB"
}

// change sets limits, and waits until the plugin has changed the queue's depth for them.
func (d *throttled) change(flags ...string) {
	before := d.sysfs("queue/nr_requests")
	d.set(flags...)
	d.t.Eventually(30*time.Second, "the queue follows the limits", func() bool { return d.sysfs("queue/nr_requests") != before })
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
	began, count, overruns := time.Now(), d.server.Metric(counter), d.overruns()
	d.t.Pause(span)
	rate := (d.server.Metric(counter) - count) / time.Since(began).Seconds() / limit
	d.t.Figure("%s: %.0f %% of the limit and %.0f overruns, with a queue of %s", what, 100*rate, d.overruns()-overruns, d.queue())
	if rate > 1.1 || rate == 0 {
		d.t.Errorf("%s: the device ran at %.0f %% of its limit", what, 100*rate)
	}
}

// undisturbed checks that no request failed or timed out, and that the device never reconnected.
func (d *throttled) undisturbed() {
	d.t.NoIOErrors()
	for _, line := range d.t.KernelLines(reconnectMessages)[d.atAttach:] {
		d.t.Errorf("kernel: %s", line)
	}
}

// fullQueue: more requests than the driver has tags, at the lowest limits.
func fullQueue(t *lab.T) {
	d := newThrottled(t, "--iops", "100")
	_, stop := d.flood(300, 4096)
	d.obeys("100 IOPS", "gabion_volume_request_seconds_count", 100)
	stop()
	d.change("--iops", "unlimited", "--throughput", "5")
	_, stop = d.flood(40, mib)
	d.obeys("5 MiB/s", "gabion_volume_bytes_total", 5*mib)
	stop()
	d.undisturbed()
}

// limitsOnline: a limit arrives under a full queue while no plugin can bound it, as with an older
// plugin. Then the plugin catches up, and the limit is lifted.
func limitsOnline(t *lab.T) {
	d := newThrottled(t)
	unbounded, device := d.queue(), d.volume.Device()
	d.plugin.Kill()
	done, stop := d.flood(32, mib) // 6 s at the limit
	d.set("--throughput", "5")
	t.Eventually(time.Minute, "the server exceeds the limit", func() bool { return d.overruns() > 0 })
	count := done.Load()
	t.Eventually(time.Minute, "the queue turns over", func() bool { return done.Load() > count+96 })
	d.plugin.Start()
	d.change("--throughput", "6")
	d.obeys("6 MiB/s", "gabion_volume_bytes_total", 6*mib)
	d.change("--throughput", "unlimited")
	stop()
	if got := d.queue(); got != unbounded {
		t.Errorf("the queue is %s after the limit was lifted, and was %s", got, unbounded)
	}
	d.change("--iops", "100")
	d.undisturbed()

	d.volume.Down()
	d.volume = t.Volume(d.plugin, d.plugin, lab.VolumeSpec{Name: "next", Size: 64 * mib, Block: true})
	// The kernel releases a device a moment after its disconnect, and the plugin skips it until then.
	t.Eventually(time.Minute, "the next volume gets the same device", func() bool {
		if d.volume.Up("pod"); d.volume.Device() == device {
			return true
		}
		d.volume.Down()
		return false
	})
	if got := d.queue(); got != unbounded {
		t.Errorf("the next volume has a queue of %s, want %s", got, unbounded)
	}
}

// serverDiesDuringQueueChange: the change waits for requests that only a reconnect can complete.
func serverDiesDuringQueueChange(t *lab.T) {
	d := newThrottled(t)
	index, err := strconv.Atoi(strings.TrimPrefix(d.volume.Device(), "nbd"))
	t.Check(err, "the device's number")
	linux, backend := kernel.NewLinux(), d.sysfs("backend")
	defer func() { _ = linux.Close() }()
	d.server.Kill()
	_, stop := d.flood(4, 4096)
	t.Eventually(time.Minute, "requests wait", func() bool { return linux.InFlight(index) > 0 || lab.Parked(os.Getpid()) >= 4 })
	changed := make(chan error, 1)
	go func() { changed <- linux.SetQueue(index, backend, kernel.Queue{Depth: 4, RequestKiB: 64}) }()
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

// pluginDiesDuringQueueChange: the server dies during the plugin's change, and then the plugin is
// killed. It must exit, so that its successor can reconnect the device.
func pluginDiesDuringQueueChange(t *lab.T) {
	d := newThrottled(t)
	unbounded := d.queue()
	// The change takes this lock first, so holding it delays the change until the server is dead.
	lock, err := os.Open(filepath.Join("/sys/block", d.volume.Device(), "queue/logical_block_size"))
	t.Check(err, "opening the queue's lock")
	defer func() { _ = lock.Close() }()
	t.Check(syscall.Flock(int(lock.Fd()), syscall.LOCK_SH), "locking the queue")
	d.set("--iops", "100")
	var changer int
	t.Eventually(time.Minute, "the change waits for the lock", func() bool {
		changer = flockWaiter()
		return changer != 0
	})
	d.server.Kill()
	done, stop := d.flood(4, 4096)
	t.Eventually(time.Minute, "requests wait", func() bool { return lab.Parked(os.Getpid()) >= 4 })
	t.Check(syscall.Flock(int(lock.Fd()), syscall.LOCK_UN), "unlocking the queue")
	t.Eventually(time.Minute, "the change waits for the requests", func() bool {
		stack, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stack", changer))
		return strings.Contains(string(stack), "blk_mq_freeze_queue_wait")
	})
	d.plugin.Kill()
	d.server.Start()
	d.plugin.Start()
	t.Eventually(time.Minute, "the successor reconnects the device", func() bool { return done.Load() > 8 })
	stop()
	if d.queue() == unbounded {
		t.Errorf("the queue is still %s", unbounded)
	}
	t.NoIOErrors()
}

// flockWaiter returns a process that waits for a file lock, or 0.
func flockWaiter() (pid int) {
	locks, _ := os.ReadFile("/proc/locks")
	if _, waiter, found := strings.Cut(string(locks), "-> FLOCK"); found {
		_, _ = fmt.Sscanf(waiter, " ADVISORY WRITE %d", &pid)
	}
	return pid
}
