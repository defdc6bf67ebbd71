package nbd_test

import (
	"bytes"
	"context"
	"sync"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd"
	"github.com/gabion-storage/gabion/nbd/wire"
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

func TestResendingClientOverrunsWhenMemoryIsShort(t *testing.T) {
	const fit = block.MaxPayload / mib
	s := serve(t, func(c *nbd.Config, s *served) {
		c.ConnectionBytes = block.MaxPayload
		s.volume.Resends = true
		s.volume.Hold = func(r *block.Request) bool {
			r.Stream.Limit(block.Limits{Throughput: 5 * mib}, s.volume.Release)
			return true
		}
	})
	p := s.enter(t, false)
	var sender sync.WaitGroup
	defer sender.Wait()
	defer p.close()
	sender.Go(func() { _, _ = p.nc.Write(bytes.Repeat(writeOf(mib), fit+1)) })
	p.expectErrnos(fit, 0)
}
