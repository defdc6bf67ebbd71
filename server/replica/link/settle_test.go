package link

import (
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// A posted write and a call are answered together: the write is settled, whichever answer comes last.
func TestSettledBesideACall(t *testing.T) {
	m := newReplica()
	m.slow = true
	c := dial(t, m)
	for i := range 5000 {
		p := newPosted()
		c.start(&block.IO{Op: block.OpWrite, Generation: 1, Length: 512, Data: make([]byte, 512)}, p)
		testkit.Check(t, c.Sync(t.Context(), 1))
		select {
		case <-p.wake:
		case <-time.After(10 * time.Second):
			t.Fatalf("round %d: the write is not settled", i)
		}
	}
}
