package progress

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/blockstat"
)

// disk completes a given amount of work in every tick of a probe.
type disk struct {
	Detector
	total    Work
	everHung bool
}

func (d *disk) add(w Work) Work {
	t := d.total
	d.total = Work{t.Written + w.Written, t.Ops + w.Ops, t.Bytes + w.Bytes, t.Millis + w.Millis, t.Flushes + w.Flushes, t.FlushMillis + w.FlushMillis, w.Partial}
	return d.total
}

var queuedReads = Work{Ops: 30, Bytes: 120 << 10, Millis: 30_000}

func (d *disk) wait(ticks int, perTick Work) {
	for range ticks {
		d.Waiting(d.add(perTick))
		d.everHung = d.everHung || d.Hung()
	}
}

func (d *disk) probes(n, ticks int, perTick Work) {
	for range n {
		d.wait(ticks, perTick)
		d.Done()
	}
}

func TestVerdicts(t *testing.T) {
	trickle := Work{Written: 8, Ops: 1, Bytes: 4096}
	for _, tc := range []struct {
		name          string
		probes, ticks int
		perTick       Work
		hung, slow    bool
	}{
		{"healthy", 100, 0, Work{}, false, false},
		{"just in time", 100, lateTicks - 1, Work{}, false, false},
		{"one long hang", 1, 400, Work{}, true, false},
		{"reads do not excuse a frozen file system", 1, hungTicks, Work{Ops: 1000, Bytes: 1 << 30}, true, false},
		{"behind a long queue of reads", 10, queuedTicks, queuedReads, false, false},
		{"reads overtake the probe for ever", 1, queuedTicks + hungTicks, queuedReads, true, false},
		{"three late probes", 3, 8, trickle, false, false},
		{"four late probes", 4, 8, trickle, false, true},
		{"hangs again and again", 4, 24, Work{}, true, true},
		{"a trickle beside an endless probe", 1, 4 * hungTicks, trickle, false, true},
		{"long syncs without statistics", 10, partialHungTicks - 1, Work{Partial: true}, false, false},
		{"a hang without statistics", 1, partialHungTicks, Work{Partial: true}, true, false},
		{"overloaded by small writes", 10, 200, Work{Written: 200, Ops: 25, Bytes: 100 << 10}, false, false},
		{"overloaded by write-back", 10, 200, Work{Written: 1 << 14, Ops: 8, Bytes: 8 << 20}, false, false},
	} {
		t.Run(tc.name, func(t *testing.T) {
			d := new(disk)
			if d.probes(tc.probes, tc.ticks, tc.perTick); d.everHung != tc.hung || d.Slow() != tc.slow {
				t.Errorf("hung: %t, slow: %t", d.everHung, d.Slow())
			}
			if d.probes(promptProbes, 0, Work{}); d.Hung() || d.Slow() {
				t.Errorf("after its recovery: hung: %t, slow: %t", d.Hung(), d.Slow())
			}
		})
	}
}

func TestCongestion(t *testing.T) {
	for _, tc := range []struct {
		name             string
		perTick          Work
		resting, waiting bool
	}{
		{"idle or hung", Work{}, false, false},
		{"a long queue", queuedReads, true, true},
		{"prompt reads, as from a frozen file system", Work{Ops: 1000, Millis: 1000}, false, false},
		{"prompt writes", Work{Written: 1, Ops: 1000, Millis: 1000}, false, true},
		{"slow with little to do", Work{Written: 1, Ops: 2, Millis: 6000}, true, true},
		{"slow flushes of an unfinished write", Work{Flushes: 1, FlushMillis: 2000}, true, true},
		{"prompt flushes, as from a frozen file system", Work{Flushes: 10, FlushMillis: 10}, false, false},
		{"no statistics", Work{Written: 100, Partial: true}, false, false},
	} {
		t.Run(tc.name, func(t *testing.T) {
			d := &disk{total: Work{Ops: 1, Millis: 1<<32 - 1500}} // about to wrap
			d.Resting(d.add(tc.perTick))
			if d.Resting(d.add(tc.perTick)); d.Congested() != tc.resting {
				t.Errorf("congested between probes: %t", d.Congested())
			}
			if d.wait(congestedTicks, tc.perTick); d.Congested() != tc.waiting {
				t.Errorf("congested while a probe waits: %t", d.Congested())
			}
			if d.wait(congestedTicks, Work{}); d.Congested() {
				t.Error("congested after the device has stopped")
			}
			if d.wait(hungTicks-congestedTicks, Work{}); !d.Hung() {
				t.Error("not hung after 4 s")
			}
		})
	}
}

func TestReadsDoNotClearASlowDisk(t *testing.T) {
	d := new(disk)
	d.probes(slowStrikes, 8, Work{Written: 8, Ops: 1})
	if d.probes(10, 8, Work{Written: 8, Ops: 1000}); !d.Slow() {
		t.Error("the disk is no longer slow")
	}
}

func TestHangEndsWithTheFirstWrite(t *testing.T) {
	d := new(disk)
	if d.wait(hungTicks-1, Work{}); d.Hung() {
		t.Fatal("hung too early")
	}
	if d.wait(1, Work{}); !d.Hung() {
		t.Fatal("not hung after 4 s")
	}
	if d.wait(1, Work{Written: 1}); d.Hung() {
		t.Fatal("still hung")
	}
}

func TestWorkOfADevice(t *testing.T) {
	c := blockstat.Completed{Reads: 120, Writes: 300, ReadBytes: 2000, WrittenBytes: 6000, Flushes: 7, FlushMillis: 90}
	if w, ok := workOf(c); !ok || w != (Work{Written: 6000, Ops: 420, Bytes: 8000, Flushes: 7, FlushMillis: 90}) {
		t.Errorf("got %+v, %t", w, ok)
	}
	if _, ok := workOf(blockstat.Completed{}); ok {
		t.Error("a device without statistics has some")
	}
}
