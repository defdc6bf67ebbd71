package cluster_test

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// Known bug patterns for a change of primary. The steps share one cluster, and each starts from the
// state that the previous one left.
func TestCasesOfPrimaries(t *testing.T) {
	t.Parallel() // it waits now and then
	c := &moved{startWithVolume(t, "24MiB", rig.Spec{Flags: []string{"--fault-injection"}})}
	conn := connect(t, c.Servers[0], c.uris)
	use(t, conn)
	testkit.Check(t, conn.Close())
	c.leader(t) // all are voters, so any one may fail
	inOrder(t, []step{
		{"H06, H83: a primary that was stopped goes on", c.goesOn},
		{"B115: attached while the primary is dead", c.attachedMeanwhile},
		{"B114, B153: a node comes back without a reboot", c.comesBack},
		{"B031: grown while the primary is frozen", c.growsMeanwhile},
		{"B111: an old copy looks like the newest", c.looksNewest},
		{"B120: many volumes that flush", c.manyVolumes},
	})
}

// moved is a three-rack cluster whose servers take turns as the volume's primary.
type moved struct{ *racks }

// session opens connections of the volume's numbered session at a server, as soon as the server
// accepts it.
func (c *moved) session(t *testing.T, s *cluster.Server, u cluster.URIs, number uint64) *device {
	t.Helper()
	d := &device{s: s, export: u.Export()}
	t.Cleanup(d.close)
	testkit.Eventually(t, time.Minute, fmt.Sprintf("%s takes session %d", s.Node, number), func() bool { return d.session(number, 2) == nil })
	return d
}

// goesOn checks that a deposed primary's pending writes reach no replica, and that it disconnects
// its clients at once.
func (c *moved) goesOn(t *testing.T) {
	primary, other := c.primary(t)
	old := c.session(t, primary, c.uris, 1)
	testkit.Check(t, old.sockets[0].write(0, page(1)))
	release := hold(t, primary)
	sent(t, primary, old.sockets[0], 0, page(2)) // handed on
	testkit.Check(t, primary.Signal(syscall.SIGSTOP))
	_, err := old.sockets[1].send(cmdWrite, 0, 0, 4096, page(3)) // lies in its socket
	testkit.Check(t, err)
	next := c.session(t, other, c.uris, 2)
	testkit.Check(t, next.sockets[0].write(0, page(4)))
	testkit.Check(t, primary.Signal(syscall.SIGCONT))
	began := time.Now()
	release()
	for i, r := range old.leave() {
		if !ended(r) {
			t.Errorf("connection %d to the old primary stays open", i)
		}
	}
	t.Logf("the old primary's clients were sent away after %v", time.Since(began))
	c.whole(t)
	p := make([]byte, 4096)
	if err := next.sockets[1].read(0, p); err != nil || !bytes.Equal(p, page(4)) {
		t.Errorf("read %x, %v", p[:4], err)
	}
	next.close()
	c.identical(t)
}

// attachedMeanwhile: with one server dead a volume is attached to a node that never had it, and
// used.
func (c *moved) attachedMeanwhile(t *testing.T) {
	primary, other := c.primary(t)
	cli(t, other, "detach", "v")
	primary.Kill()
	u, err := other.Attach(t.Context(), "v", "--node", "elsewhere")
	testkit.Check(t, err)
	c.uris = u
	d := c.session(t, other, u, 1)
	testkit.Check(t, errors.Join(d.sockets[0].writeFUA(0, page(5)), d.sockets[0].flush()))
	d.close()
	ready(t, primary)
	c.whole(t)
	c.identical(t)
}

// comesBack partitions a node and attaches the volume elsewhere, through another primary. When the
// node returns, its old attachment gives no access, and with a new one it reads the other node's
// writes.
func (c *moved) comesBack(t *testing.T) {
	primary, other := c.primary(t)
	lost := c.session(t, primary, c.uris, 7)
	testkit.Check(t, lost.sockets[0].write(0, page(6)))
	primary.Kill() // and the node knows nothing of it
	cli(t, other, "detach", "v", "--node", "elsewhere")
	u, err := other.Attach(t.Context(), "v", "--node", "second")
	testkit.Check(t, err)
	second := c.session(t, other, u, 1)
	p := make([]byte, 4096)
	if err := second.sockets[0].read(0, p); err != nil || !bytes.Equal(p, page(6)) {
		t.Errorf("the second node reads %x, %v", p[:4], err)
	}
	testkit.Check(t, second.sockets[0].write(0, page(7)))
	ready(t, primary)
	for _, s := range c.Servers {
		back := &device{s: s, export: c.uris.Export()}
		if err := back.session(8, 1); !errors.Is(err, errRefused) {
			t.Errorf("%s takes the session of a node that the volume was taken from: %v", s.Node, err)
		}
		back.close()
	}
	second.close()
	cli(t, other, "detach", "v", "--node", "second")
	c.uris, err = other.Attach(t.Context(), "v", "--node", "elsewhere")
	testkit.Check(t, err)
	now, _ := c.primary(t)
	back := c.session(t, now, c.uris, 1)
	if err := back.sockets[0].read(0, p); err != nil || !bytes.Equal(p, page(7)) {
		t.Errorf("the node that came back reads %x, %v", p[:4], err)
	}
	back.close()
	c.whole(t)
	c.identical(t)
}

// growsMeanwhile checks that a resize is not confirmed until there is a new primary, and that the
// same call then succeeds.
func (c *moved) growsMeanwhile(t *testing.T) {
	primary, other := c.primary(t)
	testkit.Check(t, primary.Signal(syscall.SIGSTOP))
	grow := []string{"volume", "resize", "v", "--size", "32MiB"}
	cliRefuses(t, other, 1, append(grow, "--timeout", "1s")...)
	d := c.session(t, other, c.uris, 2)
	cli(t, other, grow...)
	d.close()
	d = c.session(t, other, c.uris, 3)
	if size := d.sockets[0].size; size != 32*mib {
		t.Errorf("clients are told of %d bytes", size)
	}
	testkit.Check(t, d.sockets[0].write(28*mib, page(8)))
	d.close()
	testkit.Check(t, primary.Signal(syscall.SIGCONT))
	c.whole(t)
	c.identical(t)
}

// looksNewest: all servers are down, and the one that missed the last writes has the newest and
// largest files, and starts first.
func (c *moved) looksNewest(t *testing.T) {
	primary, other := c.primary(t)
	old := c.Servers[slices.IndexFunc(c.Servers, func(s *cluster.Server) bool { return s != primary && s != other })]
	d := c.session(t, primary, c.uris, 4)
	testkit.Check(t, d.sockets[0].write(0, page(9)))
	old.Kill()
	testkit.Check(t, d.sockets[0].write(0, page(10)))
	primary.Kill()
	other.Kill()
	f, err := os.OpenFile(c.image(old), os.O_WRONLY, 0)
	testkit.Check(t, err)
	_, err = f.WriteAt(page(11), 16*mib)
	testkit.Check(t, errors.Join(err, f.Close(), os.Chtimes(c.image(old), time.Now(), time.Now().Add(time.Hour))))
	for _, s := range []*cluster.Server{old, other, primary} {
		testkit.Check(t, s.Launch())
		<-time.After(300 * time.Millisecond)
	}
	for _, s := range c.Servers {
		testkit.Check(t, s.WaitReady(t.Context()))
	}
	p := make([]byte, 4096)
	if err := c.session(t, other, c.uris, 5).sockets[0].read(0, p); err != nil || !bytes.Equal(p, page(10)) {
		t.Errorf("read %x, %v", p[:4], err)
	}
}

// manyVolumes spreads primaries over all servers and flushes continuously. One server dies, and all
// volumes continue.
func (c *moved) manyVolumes(t *testing.T) {
	volumes := scaled(9, 50)
	victim, other := c.Servers[0], c.Servers[1]
	createMany(t, other, volumes, 3)
	stop := make(chan struct{})
	var running sync.WaitGroup
	longest := make([]time.Duration, volumes)
	for i := range volumes {
		u, err := other.Attach(t.Context(), fmt.Sprintf("v%04d", i))
		testkit.Check(t, err)
		f, err := client.Follow(t.Context(), c.Targets(u.Export()), client.Config{RetryTimeout: time.Minute})
		testkit.Check(t, err)
		t.Cleanup(f.Abort)
		testkit.Check(t, f.Zero(0, 4096, true))
		running.Go(func() {
			for {
				select {
				case <-stop:
					return
				case <-time.After(50 * time.Millisecond): // without a pause the test is CPU-bound
				}
				began := time.Now()
				if _, err := f.WriteAt(page(1), 0); errors.Join(err, f.Flush()) != nil {
					t.Errorf("volume %d: %v", i, err)
					return
				}
				longest[i] = max(longest[i], time.Since(began))
			}
		})
	}
	victim.Kill()
	<-time.After(5 * time.Second)
	close(stop)
	running.Wait()
	t.Logf("the longest write and flush took %v", slices.Max(longest))
	if slices.Max(longest) > 10*time.Second {
		t.Error("that is longer than ten seconds")
	}
	mentions(t, cli(t, other, "status", "--all"), "degraded")
	ready(t, victim)
}
