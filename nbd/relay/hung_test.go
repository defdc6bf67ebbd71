package relay_test

import (
	"bytes"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
)

// The client's own server is the primary, and its disk hangs inside Submit. When it is deposed, the
// requests are resent without waiting for the disk, and the late originals get no second reply.
func TestFailoverFromAHungDisk(t *testing.T) {
	for _, op := range []block.Op{block.OpWrite, block.OpRead} {
		t.Run(op.String(), func(t *testing.T) {
			r := newTrio(t)
			var hung, ended atomic.Bool
			thaw := make(chan struct{})
			r.own.volume.Hold = func(*block.Request) bool {
				hung.Store(true)
				<-thaw
				ended.Store(true)
				return false
			}
			r.grant(r.own)
			c, want := r.connect(t), bytes.Repeat([]byte{7}, 8192)
			call := &client.Call{Op: op, Data: bytes.Clone(want), Done: make(chan *client.Call, 1)}
			if op == block.OpRead {
				r.next.volume.WriteAt(want, 0)
				clear(call.Data)
			}
			c.Start(call)
			testkit.Eventually(t, 30*time.Second, "the request hangs", hung.Load)
			func() {
				defer close(thaw)
				r.grant(r.next)
				r.own.mu.Lock()
				r.own.stream.Close(fmt.Errorf("%w: deposed", block.ErrUnavailable))
				r.own.mu.Unlock()
				testkit.Eventually(t, 30*time.Second, "the request is answered", func() bool { return len(call.Done) == 1 })
				if <-call.Done; call.Err != nil || !bytes.Equal(call.Data, want) {
					t.Errorf("wrong data, or the error %v", call.Err)
				}
				r.next.holds(t, 7)
				testkit.Check(t, c.Flush()) // the blocked reader was replaced
			}()
			testkit.Eventually(t, 30*time.Second, "the original ends", ended.Load)
			testkit.Check(t, c.Flush())
			testkit.Check(t, c.Close())
		})
	}
}
