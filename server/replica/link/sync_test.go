package link

import (
	"bytes"
	"errors"
	"net"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/block"
)

func writeOf(size int64) *block.IO {
	return &block.IO{Op: block.OpWrite, Generation: 1, Length: size, Data: bytes.Repeat([]byte{7}, int(size))}
}

// A chained sync begins only when its write has ended. Other requests are served while either
// hangs, and the write's reply does not wait for the sync.
func TestChainedSync(t *testing.T) {
	for _, size := range []int64{4096, 2 * smallSize} {
		synctest.Test(t, func(t *testing.T) {
			m := newCopy()
			m.gate = make(chan struct{})
			c := pipe(t, server(t, m))
			io, written, synced := writeOf(size), newPosted(), newPosted()
			c.PostThenSync(io, written, synced)
			synctest.Wait()
			if m.running != 1 {
				t.Errorf("%d operations run while the write hangs", m.running)
			}
			testkit.Check(t, c.Promise(t.Context(), 1))
			m.gate <- struct{}{}
			testkit.Check(t, <-written.wake)
			testkit.Check(t, c.Promise(t.Context(), 1))
			if !bytes.Equal(m.data[:size], io.Data) || synced.told != 0 {
				t.Errorf("the write of %d bytes is missing, or the sync was answered early", size)
			}
			m.gate <- struct{}{}
			testkit.Check(t, <-synced.wake)
			if !slices.Equal(m.calls, []string{"promise 1", "promise 1", "sync 1"}) {
				t.Errorf("the replica saw %q", m.calls)
			}
		})
	}
}

// The sync covers earlier writes even if its own write is refused.
func TestChainedSyncOfARefusedWrite(t *testing.T) {
	m := newCopy()
	m.full = true
	written, synced := &waiter{done: make(chan struct{}, 1)}, &waiter{done: make(chan struct{}, 1)}
	dial(t, m).PostThenSync(writeOf(4096), written, synced)
	<-written.done
	<-synced.done
	if !errors.Is(written.err, block.ErrNoSpace) || synced.err != nil || !slices.Equal(m.calls, []string{"sync 1"}) {
		t.Errorf("write: %v, sync: %v, calls: %q", written.err, synced.err, m.calls)
	}
}

func TestWriteWithoutItsChainedSyncKeepsNoCredit(t *testing.T) {
	m := newCopy()
	s := server(t, m)
	a, b := net.Pipe()
	s.accept(b)
	_, err := greet(a, hello)
	testkit.Check(t, err)
	_, err = a.Write(frame(request{op: opWrite, flags: flagSyncFollows, cookie: 1, generation: 1, length: 1}, []byte{7}))
	testkit.Check(t, err)
	testkit.Check(t, a.Close())
	testkit.Check(t, s.Shutdown(t.Context()))
	if m.credits != 0 || m.data[0] != 0 {
		t.Errorf("%d credits are held, and the data is %d", m.credits, m.data[0])
	}
}

func TestOlderServerChainsNoSyncs(t *testing.T) {
	a, b := net.Pipe()
	go func() {
		_, _ = receive(b)
		_ = answer(b, chainVersion-1, nil)
	}()
	c, err := new(Dialer).Connect(t.Context(), a, hello)
	testkit.Check(t, err)
	defer c.Close()
	written, synced := newPosted(), newPosted()
	c.PostThenSync(writeOf(4096), written, synced)
	if c.ChainsSyncs() || !errors.Is(<-written.wake, block.ErrUnsupported) || !errors.Is(<-synced.wake, block.ErrUnsupported) {
		t.Error("a sync was chained")
	}
}
