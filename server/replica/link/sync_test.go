package link

import (
	"bytes"
	"errors"
	"io"
	"net"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func writeOf(size int64) *block.IO {
	return &block.IO{Op: block.OpWrite, Generation: 1, Length: size, Data: bytes.Repeat([]byte{7}, int(size))}
}

// A chained sync begins only when its write has ended. Other requests are served while either
// hangs, and the write's reply does not wait for the sync.
func TestChainedSync(t *testing.T) {
	for _, size := range []int64{4096, 2 * smallSize} {
		synctest.Test(t, func(t *testing.T) {
			m := newReplica()
			m.gate = make(chan struct{})
			c := pipe(t, server(t, m))
			w, written, synced := writeOf(size), newPosted(), newPosted()
			c.startTransfer(nil, w, written, synced)
			synctest.Wait()
			if m.running != 1 {
				t.Errorf("%d operations run while the write hangs", m.running)
			}
			testkit.Check(t, c.GrantLease(t.Context(), 1))
			m.gate <- struct{}{}
			testkit.Check(t, <-written.wake)
			testkit.Check(t, c.GrantLease(t.Context(), 1))
			if !bytes.Equal(m.data[:size], w.Data) || synced.told != 0 {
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
	m := newReplica()
	m.full = true
	written, synced := &waiter{done: make(chan struct{}, 1)}, &waiter{done: make(chan struct{}, 1)}
	dial(t, m).startTransfer(nil, writeOf(4096), written, synced)
	<-written.done
	<-synced.done
	if !errors.Is(written.err, block.ErrNoSpace) || synced.err != nil || !slices.Equal(m.calls, []string{"sync 1"}) {
		t.Errorf("write: %v, sync: %v, calls: %q", written.err, synced.err, m.calls)
	}
}

func TestWriteWithoutItsChainedSyncKeepsNoCredit(t *testing.T) {
	m := newReplica()
	s := server(t, m)
	a, b := net.Pipe()
	s.accept(b)
	err := greet(a, hello)
	testkit.Check(t, err)
	_, err = a.Write(frame(request{op: opWrite, flags: flagSyncFollows, cookie: 1, generation: 1, length: 1}, []byte{7}))
	testkit.Check(t, err)
	testkit.Check(t, a.Close())
	testkit.Check(t, s.Shutdown(t.Context()))
	if m.credits != 0 || m.data[0] != 0 {
		t.Errorf("%d credits are held, and the data is %d", m.credits, m.data[0])
	}
}

// The reader writes to a page cache that hangs. Another reader continues, also in the middle of a
// request that has arrived only in part.
func TestBlockedReaderIsReplaced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newReplica()
		m.cached, m.gate = true, make(chan struct{})
		a, b := net.Pipe()
		defer a.Close()
		server(t, m).accept(b)
		err := greet(a, hello)
		testkit.Check(t, err)
		write := func(cookie uint64) []byte {
			return frame(request{op: opWrite, cookie: cookie, generation: 1, offset: int64(cookie), length: 1}, []byte{7})
		}
		replies := func(n int) (cookies []uint64) {
			for p := make([]byte, replySize); len(cookies) < n; {
				_, err := io.ReadFull(a, p)
				testkit.Check(t, err)
				if r, _, err := decodeReply(p); err != nil || r.status != 0 {
					t.Fatalf("%+v, %v", r, err)
				} else if r.cookie != 0 {
					cookies = append(cookies, r.cookie)
				}
			}
			slices.Sort(cookies)
			return cookies
		}
		stream := slices.Concat(write(1), write(2), write(3), frame(request{op: opGrantLease, cookie: 4, generation: 1}, nil))
		began, split := time.Now(), 3*len(write(1))-1
		for _, part := range [][]byte{stream[:split], stream[split:]} {
			_, err = a.Write(part)
			testkit.Check(t, err)
		}
		if got, took := replies(1), time.Since(began); got[0] != 4 || took == 0 || took > 2*reliefTime {
			t.Errorf("request %d was answered after %v", got[0], took)
		}
		close(m.gate)
		if got := replies(3); !slices.Equal(got, []uint64{1, 2, 3}) || !bytes.Equal(m.data[:5], []byte{0, 7, 7, 7, 0}) {
			t.Errorf("requests %v were answered, and the data is %v", got, m.data[:5])
		}
	})
}
