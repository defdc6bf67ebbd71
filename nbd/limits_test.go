package nbd_test

import (
	"bytes"
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd"
	"github.com/gabion-storage/gabion/nbd/wire"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/pojntfx/go-nbd/pkg/protocol"
)

// disconnected returns a plain client that has sent DISC behind three parked writes.
func disconnected(t *testing.T, stall time.Duration) (*served, *peer) {
	s := serve(t, func(c *nbd.Config, s *served) {
		parked(s.volume)
		c.StallTimeout = stall
	})
	p := s.enter(t, false)
	t.Cleanup(p.close)
	var all []byte
	for i := range uint64(3) {
		all = wire.Request{Command: protocol.TRANSMISSION_TYPE_REQUEST_WRITE, Offset: 4096 * i, Length: 4096}.Append(all)
		all = append(all, block4k(1)...)
	}
	_, err := p.nc.Write(wire.Request{Command: protocol.TRANSMISSION_TYPE_REQUEST_DISC}.Append(all))
	testkit.Check(t, err)
	testkit.Eventually(t, 20*time.Second, "the end of parsing", func() bool { return s.Parting() || s.volume.Streams() == 0 })
	return s, p
}

func (p *peer) expectErrnos(n int, errno uint32) {
	p.t.Helper()
	for range n {
		if r := p.reply(); r.errno != errno {
			p.t.Errorf("errno %d, want %d", r.errno, errno)
		}
	}
}

func TestDisconnectWaitsForHeldRequests(t *testing.T) {
	t.Run("they run", func(t *testing.T) {
		s, p := disconnected(t, time.Hour)
		s.volume.Release()
		p.expectErrnos(3, 0)
		p.closed()
	})
	t.Run("they run without the client", func(t *testing.T) {
		s, p := disconnected(t, time.Hour)
		p.close()
		s.volume.Release()
		if content(s.volume, 2*4096) != 1 {
			t.Error("a write was dropped")
		}
	})
	t.Run("they follow a handover", func(t *testing.T) {
		s, p := disconnected(t, time.Hour)
		s.volume.Hold = nil
		s.volume.Move()
		p.expectErrnos(3, 0)
	})
	t.Run("they stall", func(t *testing.T) {
		_, p := disconnected(t, 200*time.Millisecond)
		p.expectErrnos(3, wire.ESHUTDOWN)
	})
	t.Run("the server shuts down", func(t *testing.T) {
		s, p := disconnected(t, time.Hour)
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		testkit.Check(t, s.Shutdown(ctx))
		p.expectErrnos(3, wire.ESHUTDOWN)
	})
}

// throttled serves a volume that has limits and holds every write until Release. A client sends it
// n writes of size bytes.
func throttled(t *testing.T, l block.Limits, resends bool, n, size int) (*served, *peer, *atomic.Int64) {
	held := new(atomic.Int64)
	s := serve(t, func(c *nbd.Config, s *served) {
		c.ConnectionBytes = block.MaxPayload
		s.volume.Resends = resends
		s.volume.Hold = func(r *block.Request) bool {
			r.Stream.(block.Limitable).Limit(l, s.volume.Release)
			held.Add(1)
			return true
		}
	})
	p := s.enter(t, false)
	var sender sync.WaitGroup
	t.Cleanup(sender.Wait)
	t.Cleanup(p.close)
	write := wire.Request{Command: protocol.TRANSMISSION_TYPE_REQUEST_WRITE, Length: uint32(size)}.Append(nil)
	sender.Go(func() { _, _ = p.nc.Write(bytes.Repeat(append(write, make([]byte, size)...), n)) })
	return s, p, held
}

func TestPlainClientHoldsASecondOfPayloads(t *testing.T) {
	for _, c := range []struct {
		limits     block.Limits
		size, want int
	}{
		{block.Limits{Throughput: 5 << 20}, 1 << 20, 5},
		{block.Limits{Throughput: 5 << 20}, 8 << 20, 1},
		{block.Limits{IOPS: 100}, 64 << 10, 100},
	} {
		t.Run(fmt.Sprint(c), func(t *testing.T) {
			s, _, held := throttled(t, c.limits, false, c.want+1, c.size)
			testkit.Eventually(t, 20*time.Second, "a reader that waits", func() bool { return s.AwaitsPayload() || held.Load() > int64(c.want) })
			if held.Load() != int64(c.want) {
				t.Fatalf("%d writes are held", held.Load())
			}
			s.volume.Release()
			testkit.Eventually(t, 20*time.Second, "the next write", func() bool { return held.Load() > int64(c.want) })
		})
	}
}

func TestResendingClientOverrunsWhenMemoryIsShort(t *testing.T) {
	const fit = block.MaxPayload >> 20
	_, p, _ := throttled(t, block.Limits{Throughput: 5 << 20}, true, fit+1, 1<<20)
	p.expectErrnos(fit, 0)
}
