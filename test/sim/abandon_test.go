package sim

import (
	"errors"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/nbd/resend"
)

// These tests are about plain clients that continue on a new connection; see "Abandoned connections"
// in nbd/RELAY.md.

// TestRandomAbandoned adds outages of the relay, and of the client's path to it, to a random run. In
// most of them the client gives its connection up. In half of the runs, other connections write too.
func TestRandomAbandoned(t *testing.T) {
	eachSeed(t, 8, func(t *testing.T, seed uint64) {
		c := randomSetup(seed, *replicasFlag)
		c.relayed = true
		randomRunOn(t, seed, c, func(o *owner, end time.Duration) {
			for at := o.now; at < end; at += o.between(0, 4*time.Second) {
				o.at(at, func() { o.outage(end) })
			}
			for range oneOf(o.rand, 0, 20) {
				o.at(o.between(o.now, end), o.visit)
			}
		})
	})
}

func (o *owner) outage(end time.Duration) {
	d := o.dev
	length := oneOf(o.rand, o.between(10*time.Millisecond, time.Second), o.between(time.Second, 8*time.Second))
	oneOf(o.rand, d.relay.cutRelay, d.relay.cutRelay, d.relay.cutClient)(length)
	if o.chance(20) {
		return
	}
	o.after(o.between(0, length), func() {
		if d == o.dev && d.broken == nil && !o.moving && o.now < end {
			o.reconnect()
		}
	})
}

// visit writes once on a new connection, so that the owner's is handed back although its client stays.
func (o *owner) visit() {
	d := &device{world: o.world, primary: o.turnTo, log: o.log, node: "visitor", want: 1, timeout: o.timeout, name: o.dev.name}
	d.name.generation, d.relay, o.visited = 0, newRelay(d), true
	d.connect()
	d.submit(write(oneOf(o.rand, o.hot...), blockSize)).then = d.end
}

// The old write waits in the relay, on its way to the primary, or in the client's kernel.
func TestH98AbandonedWriteNeverLandsLater(t *testing.T) {
	outages := map[string]func(*sim, *device){
		"relay, 15 s": func(s *sim, d *device) {
			d.relay.cutRelay(15 * time.Second)
			d.relay.retransmitAt = s.now
			d.submit(write(X, blockSize))
			d.relay.cutClient(30 * time.Second)
		},
		"relay, too short to notice": func(_ *sim, d *device) {
			d.relay.cutRelay(2 * time.Second)
			d.submit(write(X, blockSize))
		},
		"client": func(_ *sim, d *device) {
			d.relay.cutClient(15 * time.Second)
			d.submit(write(X, blockSize))
		},
	}
	meanwhile := map[string]func(*sim){
		"same primary": func(*sim) {},
		"restart":      (*sim).killed,
		"handover":     func(s *sim) { s.primary().handOverTo(s.id, "") },
	}
	for name, outage := range outages {
		for event, happen := range meanwhile {
			t.Run(name+"/"+event, func(t *testing.T) {
				s := start(t, 1, setup{replicas: 3, relayed: true})
				old := s.device("n1")
				s.do(old, write(0, blockSize))
				outage(s, old)
				next, _ := s.continueElsewhere(old)
				w2 := write(X, blockSize)
				s.do(next, w2)
				s.do(next, flush())
				happen(s)
				s.run(2 * time.Minute)
				s.shows(next, w2)
			})
		}
	}
}

// A proxy in front of the relay acknowledges the probe for a client that has gone.
func TestH98ResendIsRefusedAfterANewerWriter(t *testing.T) {
	s := start(t, 1, setup{relayed: true})
	old := s.device("n1")
	s.do(old, write(0, blockSize))
	old.relay.cutRelay(15 * time.Second)
	old.relay.clientCut, old.relay.retransmitAt = 0, 0
	old.submit(write(X, blockSize)).write.Ended()
	next := s.stage(s.view().Attachment(s.id, "n1"))
	w2 := write(X, blockSize)
	s.do(next, w2)
	s.run(time.Minute)
	s.shows(next, w2)
	if !errors.Is(old.broken, resend.ErrSuperseded) {
		t.Errorf("the old stream ended with %v", old.broken)
	}
}

// Neither a newer reader, nor a connection that is older than the write, costs a client its stream.
func TestWaitingClientOutlivesAnOutage(t *testing.T) {
	s, a, b := relayedPair(t, setup{})
	s.run(time.Second)
	a.relay.cutRelay(15 * time.Second)
	a.relay.retransmitAt = s.now
	w1 := a.submit(write(X, blockSize))
	s.do(b, write(0, blockSize))
	s.do(s.stage(s.view().Attachment(s.id, "n1")), read(0, blockSize))
	s.done(w1)
	s.shows(b, w1)
}

// A stream can send only a few probes for one reply, so new connections must not outrun them.
func TestNewConnectionsCostAWriteOneProbe(t *testing.T) {
	s := start(t, 1, setup{relayed: true})
	old := s.device("n1")
	s.do(old, write(0, blockSize))
	old.relay.latency = 100 * time.Millisecond
	for i := range 100 {
		s.after(time.Duration(i)*50*time.Millisecond, func() {
			s.stage(s.view().Attachment(s.id, "n1")).submit(write(0, blockSize))
		})
	}
	s.run(time.Second)
	s.do(old, write(X, blockSize))
	if old.relay.probes != 1 {
		t.Errorf("the write took %d probes", old.relay.probes)
	}
}

// A write is on its way to a new primary that cannot reach the only replica. The client gives it up,
// and writes through the old primary.
func TestH98NewerConnectionAtAnOlderPrimary(t *testing.T) {
	s := start(t, 1, setup{nodes: 2, relayed: true, timeout: time.Minute})
	old, first := s.device("n1"), s.server
	s.do(old, write(0, blockSize))
	first.loseSight()
	s.net.isolate(first)
	s.turned = s.net.servers[1]
	old.connect()
	s.connected(old)
	old.relay.guard.Confirm()
	old.relay.cutClient(20 * time.Second)
	old.submit(write(X, blockSize))
	s.turned = first
	next, _ := s.continueElsewhere(old)
	w2 := write(X, blockSize)
	s.do(next, w2)
	s.turned = nil
	first.seeAgain()
	s.net.join(first)
	s.run(time.Minute)
	s.shows(next, w2)
}

// The delay of an answer makes every writer seem newer, also the stream itself.
func TestStreamDoesNotSupersedeItself(t *testing.T) {
	s := start(t, 1, setup{relayed: true})
	d := s.device("n1")
	s.do(d, write(0, blockSize))
	d.socks[0].cut()
	w1 := d.submit(write(X, blockSize))
	d.connect()
	d.socks[0].toHere = s.now + time.Second
	s.done(w1)
}
