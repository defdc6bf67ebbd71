package link

import (
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/loop"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/tlstest"
)

// lentTrunk returns the server's end of a trunk that a loop reads, or nil.
func (b *bundle) lentTrunk() *conn {
	b.server.mu.Lock()
	conns := slices.Collect(maps.Keys(b.server.conns))
	b.server.mu.Unlock()
	if i := slices.IndexFunc(conns, func(c *conn) bool { return c.lender.seat.Lent() }); i >= 0 {
		return conns[i]
	}
	return nil
}

// inLoops uses a link until loops read both ends of its trunk.
func (b *bundle) inLoops(c *Client) (client *Client, server *conn) {
	client = b.trunkOf(c, firstLoop)
	testkit.Eventually(b.t, 20*time.Second, "both ends are in loops", func() bool {
		exchange(b.t, c, 1)
		server = b.lentTrunk()
		return server != nil && client.lender.seat.Lent()
	})
	return client, server
}

func TestLoopsCarryRequestsOfEverySize(t *testing.T) {
	for _, mode := range []tlstest.Mode{tlstest.Preparing, tlstest.Optional} {
		b := newBundle(t)
		b.policy.Set(mode)
		links := []*Client{b.link(smallReplica(true)), b.link(smallReplica(false)), b.link(smallReplica(true))}
		b.inLoops(links[0])
		for size := 512; size <= smallSize; size *= 2 { // a batch of the largest exceeds one read
			for _, op := range []block.Op{block.OpWrite, block.OpRead} {
				in, results := loop.Round{Loop: firstLoop}, map[*block.IO]*posted{}
				for n := range 8 * len(links) {
					io := filled(op, size, 0)
					if op == block.OpWrite {
						io = filled(op, size, byte(size>>9+n%len(links)))
					}
					io.Sequence, results[io] = block.Sequence(n), newPosted()
					links[n%len(links)].startTransfer(&in, io, results[io], nil)
				}
				in.End()
				for io, p := range results {
					err, want := <-p.wake, filled(op, size, byte(size>>9+int(io.Sequence)%len(links)))
					if err != nil || !slices.Equal(io.Data, want.Data) {
						t.Fatalf("a %s of %d bytes has %d: %v", op, size, io.Data[0], err)
					}
				}
			}
		}
	}
}

// A Guard or a TLS policy closes only the socket, for which the sleeping reader does not wait.
func TestClosedSocketEndsATrunkInALoop(t *testing.T) {
	for _, atServer := range []bool{false, true} {
		b := newBundle(t)
		c := b.link(smallReplica(true))
		client, server := b.inLoops(c)
		socket := client.conn
		if atServer {
			socket = server.nc
		}
		testkit.Check(t, socket.Close())
		<-client.ctx.Done()
		<-server.ctx.Done()
		exchange(t, c, 2)
	}
}

func TestHungReplicaStallsNoOtherInALoop(t *testing.T) {
	b := newBundle(t)
	m, release := hungReplica(t, false)
	hung, other := b.link(m), b.link(smallReplica(true))
	b.inLoops(other)
	waiting := inRound(hung, filled(block.OpWrite, 4096, 1))
	exchange(t, other, 2)
	release()
	testkit.Check(t, <-waiting.wake)
}
