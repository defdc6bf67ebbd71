package link

import (
	"context"
	"errors"
	"fmt"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/budget"
	"github.com/gabion-storage/gabion/internal/stall"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/iosched"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

const mib = 1 << 20

// node is a server with the smallest budget, in a bubble. All volumes of a disk share its replica.
type node struct {
	*Server
	t     *testing.T
	disks [2]*memReplica
}

const goodDisk, hungDisk = 0, 1

func newNode(t *testing.T) *node {
	n := &node{t: t, Server: server(t, nil)}
	n.disks[goodDisk] = &memReplica{data: make([]byte, block.MaxPayload), sealed: 1}
	n.disks[hungDisk], _ = hungReplica(t, false)
	n.cfg.Budget = budget.New(budget.Minimum)
	n.cfg.Open = func(_ context.Context, h Hello) (replicaio.Local, error) {
		return n.disks[h.Disk.UUID[0]-1].open(), nil
	}
	return n
}

func (n *node) accepted(disk, volume int) (net.Conn, Hello) {
	near, far := net.Pipe()
	n.accept(far)
	n.t.Cleanup(func() { _ = near.Close() })
	h := hello
	h.Disk, h.Volume = block.DiskID{UUID: id(byte(1 + disk))}, block.VolumeID{UUID: id(byte(1 + volume))}
	return near, h
}

func (n *node) link(disk, volume int) *Client {
	conn, h := n.accepted(disk, volume)
	c := testkit.Must(new(Dialer).Connect(context.Background(), conn, h))
	n.t.Cleanup(c.Close)
	return c
}

// frozen is a primary that sends p, and then neither sends nor reads.
func (n *node) frozen(volume int, p []byte) {
	conn, h := n.accepted(goodDisk, volume)
	testkit.Check(n.t, greet(conn, h))
	go func() { _, _ = conn.Write(p) }()
	synctest.Wait()
}

var zeros = make([]byte, block.MaxPayload)

func post(c *Client, op block.Op, length, times int) {
	for range times {
		c.start(&block.IO{Op: op, Generation: 1, Length: int64(length), Data: zeros[:length]}, newPosted())
	}
	synctest.Wait()
}

// expectService checks the bound, and that a volume of the good disk serves requests of these sizes.
func (n *node) expectService(volume int, sizes ...int) {
	n.t.Helper()
	if u := n.cfg.Budget.Usage(budget.Link); u.Payloads+u.Replies > budget.Minimum || u.Waiting == 0 {
		n.t.Errorf("%+v", u)
	}
	c := n.link(goodDisk, volume)
	for _, length := range sizes {
		io := filled(block.OpWrite, length, 1)
		testkit.Check(n.t, errors.Join(c.Write(io), c.Read(1, io.Data, 0)))
	}
}

func TestHungDiskStarvesNoOther(t *testing.T) {
	for _, op := range []block.Op{block.OpWrite, block.OpRead} {
		synctest.Test(t, func(t *testing.T) {
			n := newNode(t)
			for volume := range 100 {
				post(n.link(hungDisk, volume), op, mib, 64)
			}
			began := time.Now()
			if n.expectService(0, 4096, mib, block.MaxPayload); time.Since(began) > 0 {
				t.Errorf("%v: the good disk waited for %v", op, time.Since(began))
			}
		})
	}
}

func TestFrozenPrimariesStarveNoOther(t *testing.T) {
	var reads []byte
	for i := range uint64(64) {
		reads = append(reads, frame(request{op: opRead, cookie: 1 + i, generation: 1, length: mib}, nil)...)
	}
	half := frame(request{op: opWrite, cookie: 1, generation: 1, length: mib}, zeros[:mib])[:mib/2]
	for name, p := range map[string][]byte{"reads no replies": reads, "sends half a payload": half} {
		for _, volume := range []int{0, 200} { // its successor, and another volume
			t.Run(fmt.Sprint(name, volume), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					n := newNode(t)
					for i := range 64 {
						n.frozen(i, p)
					}
					n.expectService(volume, 4096, mib)
				})
			})
		}
	}
}

// A reader that waits for memory keeps its link alive, but excuses only a disk that moves.
func TestWaitingReaderSignsOfLife(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNode(t)
		c, other := n.link(hungDisk, 1), n.link(goodDisk, 2)
		post(c, block.OpWrite, mib, 40)
		post(c, block.OpWrite, 16*mib, 1)
		expect := func(congested bool, step func()) {
			t.Helper()
			for range 6 {
				step()
				time.Sleep(3 * stall.Tick)
			}
			synctest.Wait()
			if waiting := n.cfg.Budget.Usage(budget.Link).Waiting; waiting != 1 || c.Err() != nil || c.congested.Load() != congested {
				t.Fatalf("%d wait; congested: %v; %v", waiting, c.congested.Load(), c.Err())
			}
		}
		expect(false, func() { post(other, block.OpWrite, mib, 1) })
		expect(true, func() { n.disks[hungDisk].gate <- struct{}{} })
		expect(false, func() {})
	})
}

func TestLeaseDoesNotWaitBehindReads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNode(t)
		c := n.link(hungDisk, 1)
		post(c, block.OpRead, 4*mib, 15)
		if u := n.cfg.Budget.Usage(budget.Link); u.Waiting == 0 {
			t.Errorf("%+v", u)
		}
		testkit.Check(t, c.GrantLease(t.Context(), 1))
	})
}

// Reads that queue for workers hold memory that other reads wait for, and all of them end.
func TestQueuedReadsDoNotDeadlock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNode(t)
		slow := &memReplica{data: make([]byte, mib), sealed: 1, gate: make(chan struct{})}
		n.disks[goodDisk] = slow
		post(n.link(hungDisk, 1), block.OpWrite, mib, 64)
		c := n.link(goodDisk, 2)
		post(c, block.OpWrite, 4096, iosched.MaxWorkers)
		post(c, block.OpRead, mib/8, 1)
		post(c, block.OpRead, mib, iosched.MaxWorkers)
		post(c, block.OpRead, mib/8, 1)
		close(slow.gate)
		synctest.Wait()
		if u := n.cfg.Budget.Usage(budget.Link); u.Replies != 0 || u.Waiting != 1 { // the hung disk's reader
			t.Errorf("%+v", u)
		}
	})
}

func TestTrunkNeedsNoMemory(t *testing.T) {
	b := newBundle(t)
	m := smallReplica(true)
	c := b.link(m)
	for range 2 { // the volume's guarantee, and all that it may borrow
		hog := b.budget.Join(budget.Options{Source: budget.Link, Disk: c.hello.Disk.String(), Volume: c.hello.Volume.String()})
		for _, s := range []*budget.Share{&hog.Payloads, &hog.Replies} {
			for ok := true; ok; {
				_, ok = s.Try(4096)
			}
		}
	}
	exchange(t, c, 7)
}
