package sim

import (
	"fmt"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// TestB158OneSlowMember: writes wait for a slow replica. A stalled replica is marked out after the
// documented timeout, and resyncs only the writes it missed.
func TestB158OneSlowMember(t *testing.T) {
	for _, longer := range []time.Duration{50 * time.Millisecond, 500 * time.Millisecond} {
		t.Run(fmt.Sprint("slower by ", longer), func(t *testing.T) {
			s, n1 := onThree(t, 2)
			c := s.on(2)
			s.net.slowDown(c.host.server, longer)
			for i := range int64(20) {
				w := n1.submit(write(X+i*blockSize, blockSize))
				s.within(2*longer+100*time.Millisecond, "a write", func() bool { return w.done })
				s.done(w)
			}
			if !s.isIn(c) {
				t.Fatal("a slow member was put out")
			}
			s.same()
			s.unbroken(n1, 1)
		})
	}
	t.Run("stands still for 9 s", func(t *testing.T) {
		s, n1 := onThree(t, 1)
		for off := int64(0); off < s.size; off += 256 << 10 {
			s.do(n1, write(off, 256<<10))
		}
		s.same()
		c := s.on(2)
		copied := s.status().Copied
		s.net.isolate(c.host.server)
		w := n1.submit(write(X, blockSize))
		s.within(2500*time.Millisecond, "the write that it holds up", func() bool { return w.done })
		if s.isIn(c) {
			t.Fatal("acknowledged while a member that lacks it counts")
		}
		s.do(n1, w, write(2*X, blockSize), flush())
		s.run(9 * time.Second)
		s.net.join(c.host.server)
		s.same()
		if n := s.status().Copied - copied; n == 0 || n > 4*block.DigestBlock {
			t.Fatalf("%d bytes were copied for two blocks", n)
		}
		s.unbroken(n1, 1)
	})
}

// TestH82ARackVanishes: losing a rack costs the metadata service one command for each volume that
// has a replica there, and none for requests.
func TestH82ARackVanishes(t *testing.T) {
	const volumes = 8
	s, _ := onThree(t, 1)
	c := s.on(2)
	var all []*sim
	var devices []*device
	for i := range volumes {
		v := s.another(fmt.Sprint("v", i))
		d := v.device("n1")
		v.do(d, write(0, blockSize), flush())
		all, devices = append(all, v), append(devices, d)
	}
	before := s.control.index
	s.control.proposed = func(kind string) {
		if kind == "report-stamps" { // the real driver batches them
			before++
		}
	}
	c.host.server.kill()
	var waiting []*call
	for i := range int64(50) {
		for _, d := range devices {
			waiting = append(waiting, d.submit(write(i*blockSize, blockSize)))
		}
	}
	s.done(waiting...)
	for _, v := range all {
		v.leaves(c)
	}
	if n := int(s.control.index) - int(before); n > volumes+1 { // the initial volume has a replica there too
		t.Errorf("%d commands for %d volumes", n, volumes)
	}
	c.host.server.start()
	for i, v := range all {
		v.same()
		v.unbroken(devices[i], 1)
	}
}
