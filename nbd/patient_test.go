package nbd_test

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd"
	"github.com/gabion-storage/gabion/nbd/internal/relaywire"
	"github.com/gabion-storage/gabion/nbd/wire"
)

func (s *served) enterPatiently(t *testing.T) *peer {
	p := greeted(t, "unix", s.unix)
	p.option(relaywire.OptPatient, []byte{1}, wire.RepErrInvalid, "no data")
	p.option(relaywire.OptPatient, nil, acknowledged, "")
	return p.open("v", false)
}

// Neither a held-up reader nor a stopped process ends a patient client's connection.
func TestPatientClientIsExemptFromTheHoldUpRule(t *testing.T) {
	var now, boot atomic.Int64
	inside, goOn := make(chan struct{}), make(chan struct{})
	s := serve(t, func(c *nbd.Config, s *served) {
		c.BootTime = func() time.Duration { return time.Duration(boot.Load()) }
		s.volume.Resends = true
		s.volume.Fail = func(r *block.Request) error {
			if r.Op == block.OpTrim {
				close(inside)
				<-goOn
			}
			return nil
		}
	})
	s.SetClock(func() time.Duration { return time.Duration(now.Load()) })
	p := s.enterPatiently(t)
	defer p.close()
	p.send(wire.Request{Command: wire.CmdTrim, Cookie: 1, Offset: 1 << 20, Length: 4096}, nil)
	<-inside
	p.write(2, 0, block4k(1))
	now.Add(int64(time.Minute))
	close(goOn)
	p.expectErrnos(2, 0)
	boot.Add(int64(3 * time.Second))
	testkit.Eventually(t, 20*time.Second, "the stall in the statistics", func() bool { return s.Stats().Stalls == 1 })
	p.write(3, 0, block4k(2))
	p.expectErrnos(1, 0)
}

// The driver reads no reply while it is blocked sending. Writes must not wait for the memory of
// earlier ones whose replies are stuck behind read data.
func TestWritesProceedWhileRepliesAreUnread(t *testing.T) {
	s := serve(t, func(c *nbd.Config, s *served) { c.ConnectionBytes, s.volume.Resends = block.MaxPayload, true })
	p := s.enterPatiently(t)
	defer p.close()
	p.send(wire.Request{Cookie: 1, Length: 16 << 20}, nil)
	payload := make([]byte, 1<<20)
	for i := range uint64(block.MaxPayload>>20 + 8) {
		p.write(2+i, 0, payload)
	}
}
