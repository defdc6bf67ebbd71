package core

import (
	"testing"

	"github.com/gabion-storage/gabion/server/block"
)

func TestBurstOfDiscardsDrainsQuickly(t *testing.T) {
	m := newLimited(t, block.Limits{})
	running := func(want int) {
		t.Helper()
		if len(m.ops) != want {
			t.Fatalf("%d requests are running, want %d", len(m.ops), want)
		}
	}
	cn := m.openDevice()
	m.submit(cn, block.OpTrim, longDiscard, 16)
	m.tick(LateTicks - 1)
	running(maxDiscards)
	m.finish(2)
	running(maxDiscards)
	m.submit(cn, block.OpTrim, 4*kib, 1)
	m.submit(cn, block.OpWrite, 4*kib, 1)
	running(maxDiscards + 2)

	m.c.Disconnect(cn)
	m.finish(len(m.ops))
	running(0)
}
