package sim

import (
	"testing"
	"time"
)

// postedRows are the counts that show that runs take the asynchronous path, and what meets it there.
var postedRows = []string{
	"posted: read", "posted: write", "posted: write after a save", "posted: reordered", "posted: failed retry",
	"posted: durable write",
	"posted: meets another operation", "posted: meets a sync", "posted: meets a seal", "posted: meets a kill",
	"posted: meets a power cut", "posted: meets the start of a snapshot or clone",
	"posted: meets the commit of a snapshot or clone",
}

// TestRandomPosted gives every run direct disks, snapshots, and faults that are aimed at posted
// operations. By default it runs until it has met postedRows.
func TestRandomPosted(t *testing.T) {
	if *seedFlag < 0 && *baseFlag == 0 {
		meetAll(t, postedRows, 100, postedRun)
		return
	}
	eachSeed(t, 0, func(t *testing.T, seed uint64) { postedRun(t, seed) })
}

func postedRun(t *testing.T, seed uint64) *sim {
	t.Helper()
	c := randomSetup(seed, *replicasFlag)
	c.direct = true
	return randomRunOn(t, seed, c, func(o *owner, end time.Duration) {
		f := o.faults
		badWrite := func() { f.weakDisk().arm("write head.img #1 eio") }
		for range maxMade {
			at := o.between(o.now, end-4*time.Second)
			o.at(at, f.copyVolume)
			for _, window := range []time.Duration{100 * time.Millisecond, 3500 * time.Millisecond} { // its start, its commit
				o.at(at+o.between(0, window), func() {
					o.burstAround(oneOf(o.rand, f.kill, f.powerCut, f.powerCut, f.strike, f.grantAgain, badWrite, f.badRead, f.badSync))
				})
			}
		}
	})
}

// burstAround sends many requests, and injects a fault while they are likely to be in flight.
func (o *owner) burstAround(fault func()) {
	for range 16 {
		o.submitExtra(o.choose())
	}
	o.after(o.between(0, 5*time.Millisecond), fault)
}
