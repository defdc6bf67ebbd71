package primary

import (
	"bytes"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/clock"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// A client connects after the core has decided to close, but before the manager knows.
func TestSessionMeetsClosingVolume(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t, nil)
		c := r.open("")
		c.must(c.write(0, block4k(1)))
		c.d.Disconnect()
		var attachments []core.Attachment
		swap := func(m *core.Map) { attachments, m.Attachments = m.Attachments, attachments }
		r.meta.edit(swap)
		v := r.m.opened(r.meta.m.Volume.ID)
		r.m.Changed(v.id)
		for i := range 8 { // notice the write, sync, have a stamp witnessed, clear the dirty bits
			time.Sleep(witnessEvery)
			synctest.Wait() // the manager ticks at this instant too, and would set the core's time back
			v.event(func(c *core.Core) { c.Tick(clock.Boot() + time.Duration(i)*time.Minute) })
			synctest.Wait()
		}
		v.mu.Lock()
		v.core.CloseIfIdle()
		over := v.core.Over()
		v.core.Take(new(core.Output)) // the ticker holds the Retire action
		v.mu.Unlock()
		if !errors.Is(over, core.ErrIdle) {
			t.Fatalf("the core did not close: %v", over)
		}
		r.meta.edit(swap)
		if got, err := r.open("").read(0, 4096); err != nil || !bytes.Equal(got, block4k(1)) {
			t.Errorf("read after reopening: %v", err)
		}
	})
}
