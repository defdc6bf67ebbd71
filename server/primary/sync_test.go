package primary

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/clock"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// A write and its sync take two requests on each link, and the FLUSH that follows takes none,
// unless it renews the read leases. They use the real clock, even under synctest.
func TestRequestsAndSyncsPerDurableWrite(t *testing.T) {
	const rounds, renewEvery = 100, (block.LeaseTime - block.LeaseMargin) / 2
	write := func(fua bool) *block.Request {
		return &block.Request{Op: block.OpWrite, FUA: fua, Length: 4096, Data: block4k(1)}
	}
	flush := func() *block.Request { return &block.Request{Op: block.OpFlush} }
	for _, test := range []struct {
		name     string
		round    []*block.Request
		requests []uint64 // on each link, for each request of the round
	}{
		{"fua", []*block.Request{write(true)}, []uint64{2}},
		{"write and flush", []*block.Request{write(false), flush()}, []uint64{2, 0}},
		{"two writes and a flush", []*block.Request{write(false), write(false), flush()}, []uint64{1, 1, 1}},
	} {
		t.Run(test.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				began, renewals := clock.Boot(), 0
				r := newReplicasRig(t)
				links := overPipes(t, r)
				c := r.open("")
				play := func(check bool) {
					for i, q := range test.round {
						before := links.dialer.Stats().Requests
						c.must(c.do(q))
						synctest.Wait()
						switch n := links.dialer.Stats().Requests - before; {
						case !check || n == 2*test.requests[i]:
						case test.requests[i] == 0 && renewals < int((clock.Boot()-began)/renewEvery):
							renewals++
						default:
							t.Fatalf("request %d of the round took %d requests on two links", i, n)
						}
					}
				}
				for range 20 {
					play(false)
				}
				for _, m := range r.disks.replicas {
					m.set(func() { m.syncs = 0 })
				}
				for range rounds {
					play(true)
				}
				for _, m := range r.disks.replicas {
					if m.syncs < rounds || m.syncs > rounds+renewals {
						t.Errorf("%d syncs in %d rounds", m.syncs, rounds)
					}
				}
			})
		})
	}
}

// Durable writes that arrive together share their syncs. With a real clock, a busy machine would
// make the submitter hand a part of the batch to the workers.
func TestGroupCommit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t, nil)
		c := r.open("")
		c.must(c.write(0, make([]byte, 16<<20)))
		r.disk.set(func() { r.disk.syncs = 0 })
		batches(t, r, block.OpWrite, true, 32)()
		if r.disk.syncs != 1 {
			t.Errorf("%d syncs for one batch", r.disk.syncs)
		}
	})
}

// The submitting goroutine executes an early sync only while the local disk's syncs are quick.
func TestSlowEarlySyncLeavesTheSubmitter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t, nil)
		s := newStream()
		s.asked = make(chan func(), 8)
		d, err := r.m.Open(t.Context(), r.name(""), s)
		if err != nil {
			t.Fatal(err)
		}
		defer d.Disconnect()
		blocks := func() bool {
			release, returned := r.disk.hang("Sync"), make(chan struct{})
			go func() {
				d.Submit([]*block.Request{{Op: block.OpWrite, FUA: true, Length: 4096, Data: block4k(1), Stream: s}})
				close(returned)
			}()
			defer func() {
				release()
				<-returned
				<-s.done
			}()
			select {
			case <-returned:
				time.Sleep(2 * time.Millisecond)
				return false
			case <-time.After(2 * time.Millisecond):
				return true
			}
		}
		for range 2 { // the first allocates
			d.Submit([]*block.Request{{Op: block.OpWrite, FUA: true, Length: 4096, Data: block4k(1), Stream: s}})
			<-s.done
		}
		if first, second := blocks(), blocks(); !first || second {
			t.Errorf("Submit waited for a sync after a quick one: %t; after a slow one: %t", first, second)
		}
	})
}

func TestEarlySyncsAllocateNothing(t *testing.T) {
	if testkit.Race {
		t.Skip("the race detector makes pools forget")
	}
	r := newReplicasRig(t)
	overLinks(t, r)
	write, flush, fua := batches(t, r, block.OpWrite, false, 1), batches(t, r, block.OpFlush, false, 1), batches(t, r, block.OpWrite, true, 1)
	round := func() {
		write()
		flush()
		fua()
		flush()
	}
	for range 20 {
		round()
	}
	if n := testkit.SteadyAllocs(200, round); n >= 1 {
		t.Errorf("%.2f allocations per round", n)
	}
}
