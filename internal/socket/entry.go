package socket

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"
)

const handshakeRecord = 22 // the first byte that a TLS client sends

var errTLSOff = errors.New("the peer asks for TLS, which is not enabled on this server")

// Entry is an incoming connection in the care of a Guard.
type Entry struct {
	guard *Guard
	conn  net.Conn
	timer *time.Timer // guarded by the Guard's mu; nil after Track

	state   atomic.Pointer[tls.ConnectionState]
	onClose atomic.Pointer[func(reason error)]
	refused atomic.Bool
}

// State returns the result of the TLS handshake, always as the same pointer, or nil without one.
func (e *Entry) State() *tls.ConnectionState { return e.state.Load() }

// OnClose sets a function that the Guard calls just before it closes the connection. It must not
// block, and may run within another connection's Enter.
func (e *Entry) OnClose(f func(reason error)) { e.onClose.Store(&f) }

// Negotiate waits for the peer's first byte. If that starts a TLS handshake, Negotiate completes it
// and returns a *TLSConn. Otherwise it returns the original connection, with nothing consumed.
func (e *Entry) Negotiate() (net.Conn, error) {
	if e.guard == nil {
		return e.conn, nil
	}
	asked, err := StartsTLS(e.conn)
	if err != nil {
		return nil, err
	}
	if !asked {
		return e.conn, nil
	}
	secured, err := e.StartTLS()
	if err != nil {
		return nil, err
	}
	return secured, nil
}

// StartTLS runs the server's side of a TLS handshake. The caller must hold no unprocessed input,
// and must call Admit afterwards, even if the connection was admitted before.
func (e *Entry) StartTLS() (*TLSConn, error) {
	var config *tls.Config
	if e.guard != nil {
		config = e.guard.policy.ServerTLS()
	}
	if config == nil {
		e.Refuse(errTLSOff)
		return nil, errTLSOff
	}
	config = config.Clone()
	config.SessionTicketsDisabled = true // a kernel device fails on any record that is not data
	ctx, cancel := context.WithTimeout(context.Background(), e.guard.timeout)
	defer cancel()
	secured, err := handshake(ctx, e.conn, config, tls.Server)
	if err != nil {
		e.Refuse(err)
		return nil, err
	}
	e.state.Store(secured.State())
	return secured, nil
}

// Admit asks the policy. If it agrees, the connection is no longer pending, and stays open for as
// long as the policy agrees. A refusal changes nothing, so the caller can send its text to the peer.
func (e *Entry) Admit() error {
	if e.guard == nil {
		return nil
	}
	err := e.guard.policy.Admit(e.State()) // the first call verifies the chain: keep it off the lock
	if err == nil {
		err = e.guard.admit(e)
	}
	if err != nil {
		e.Refuse(err)
	}
	return err
}

// Transfer leaves this Guard and enters another with the same TLS state and OnClose function. It
// serves a connection that turns out to fall under another policy. See Guard.Track.
func (e *Entry) Transfer(to *Guard) *Entry {
	e.Leave()
	next := to.Track(e.conn)
	next.state.Store(e.State())
	next.onClose.Store(e.onClose.Load())
	return next
}

// Refuse counts and logs a refusal, at most once per connection. It does not close the connection.
func (e *Entry) Refuse(reason error) {
	if e.guard != nil && !e.refused.Swap(true) {
		e.guard.refused(e.conn, reason)
	}
}

// Leave makes the Guard forget the connection. It may be called again.
func (e *Entry) Leave() {
	if g := e.guard; g != nil {
		g.mu.Lock()
		defer g.mu.Unlock()
		e.stopTimer()
		g.pending.Remove(e)
		delete(g.admitted, e)
	}
}

func (e *Entry) stopTimer() {
	if e.timer != nil {
		e.timer.Stop()
	}
}

func (e *Entry) expire() {
	e.guard.mu.Lock()
	pending := e.guard.pending.Remove(e)
	e.guard.mu.Unlock()
	if pending {
		e.expel(errLate)
	}
}

func (e *Entry) expel(reason error) {
	e.Leave()
	e.Refuse(reason)
	if f := e.onClose.Load(); f != nil {
		(*f)(reason)
	}
	_ = e.conn.Close()
}

// StartsTLS waits for a socket's next byte, and reports whether it starts a TLS handshake. It consumes
// nothing.
func StartsTLS(conn net.Conn) (bool, error) {
	raw, err := rawOf(conn)
	if err != nil {
		return false, err
	}
	var first [1]byte
	var n int
	var failure error
	err = raw.Read(func(fd uintptr) bool {
		n, _, failure = unix.Recvfrom(int(fd), first[:], unix.MSG_PEEK)
		return !errors.Is(failure, unix.EAGAIN)
	})
	if n < 1 {
		return false, cmp.Or(err, failure, io.EOF)
	}
	return first[0] == handshakeRecord, nil
}
