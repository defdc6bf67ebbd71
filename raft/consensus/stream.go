package consensus

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"io"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/wait"
)

const (
	greeting = "GABRAFT1"
	maxPool  = 3 // idle connections to each peer

	// Retrying a refused dial reaches a restarted server as soon as it listens. Otherwise Raft
	// would back off for seconds after ten quick failures.
	redialFor   = 2 * time.Second
	redialEvery = 50 * time.Millisecond
)

// stream is the Raft listener and dialer. A connection must open with the greeting and the cluster
// id, inside TLS if it uses TLS. Until then it is pending in the Guard and hidden from Raft, which
// keeps out port scanners and servers of other clusters.
type stream struct {
	listener   net.Listener
	advertise  net.Addr
	hello      []byte
	guard      *socket.Guard
	log        *slog.Logger
	logLimiter logLimiter

	accepted chan net.Conn
	life     context.Context // ends with Close
	end      func()
	once     sync.Once
	dialling context.Context // ends with leave
	leave    func()
	wait     sync.WaitGroup

	// latest is the peer that was read from last, which on a non-voter is the leader. When it closes,
	// latest becomes nil and hungUp is called.
	latest atomic.Pointer[peer]
	hungUp func()
	// switched is called when a dialled connection was closed because the policy has turned to TLS.
	switched func()
	// connected is set once any peer's port has accepted a connection.
	connected atomic.Bool

	mu     sync.Mutex
	peers  map[*peer]struct{} // accepted and open
	served sync.WaitGroup     // the library's handlers of peers; each closes its own at its end
}

// peer is an accepted connection.
type peer struct {
	net.Conn
	stream *stream
	entry  *socket.Entry
	once   sync.Once
}

func (p *peer) Read(b []byte) (int, error) {
	n, err := p.Conn.Read(b)
	if n > 0 {
		p.stream.latest.Store(p)
	}
	return n, err
}

func (p *peer) Close() (err error) {
	p.once.Do(func() {
		if p.stream.latest.CompareAndSwap(p, nil) {
			p.stream.hungUp()
		}
		p.stream.mu.Lock()
		delete(p.stream.peers, p)
		p.stream.mu.Unlock()
		p.entry.Leave()
		err = p.Conn.Close()
		p.stream.served.Done()
	})
	return err
}

func newStream(listener net.Listener, advertise net.Addr, cluster block.ClusterID, guard *socket.Guard, log *slog.Logger) *stream {
	s := &stream{
		listener: listener, advertise: advertise, guard: guard, log: log,
		hello:      append([]byte(greeting), cluster.UUID[:]...),
		logLimiter: logLimiter{seen: map[string]seen{}},
		accepted:   make(chan net.Conn),
		hungUp:     func() {},
		switched:   func() {},
		peers:      map[*peer]struct{}{},
	}
	s.life, s.end = context.WithCancel(context.Background())
	s.dialling, s.leave = context.WithCancel(s.life)
	if guard == nil {
		s.guard = socket.NewGuard(plainPolicy{}, log)
		s.wait.Go(func() {
			<-s.life.Done()
			s.guard.Close()
		})
	}
	s.wait.Go(s.accept)
	return s
}

// accept takes connections from the listener until it is closed.
func (s *stream) accept() {
	for {
		conn, err := s.listener.Accept()
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil { // out of descriptors, most likely
			const msg = "cannot accept a connection on the raft port"
			if ok, suppressed := s.logLimiter.pass(msg, time.Now()); ok {
				s.log.Warn(msg, "err", err, "suppressed", suppressed)
			}
			if !wait.Sleep(s.life, 100*time.Millisecond) {
				return
			}
			continue
		}
		entry := s.guard.Enter(conn)
		s.wait.Go(func() { s.greet(conn, entry) })
	}
}

var errStranger = errors.New("the connection to the raft port is not from this cluster")

// admit reads the opening of a connection, and returns the connection that carries Raft.
func (s *stream) admit(entry *socket.Entry) (net.Conn, error) {
	conn, err := entry.Negotiate()
	if err != nil {
		return nil, err
	}
	// Ask the policy first, so that a peer that it refuses cannot test cluster ids.
	if err := s.guard.Policy().Admit(entry.State()); err != nil {
		entry.Refuse(err)
		refuse(conn, err)
		return nil, err
	}
	got := make([]byte, len(s.hello))
	n, err := io.ReadFull(conn, got)
	if n == 0 && err != nil { // a peer that is stopping says nothing
		entry.Refuse(err)
		return nil, err
	}
	if err != nil || !bytes.Equal(got, s.hello) {
		entry.Refuse(errStranger)
		return nil, errStranger
	}
	return conn, entry.Admit()
}

// greet passes a connection on to Raft, or closes it.
func (s *stream) greet(raw net.Conn, entry *socket.Entry) {
	defer context.AfterFunc(s.life, func() { _ = raw.Close() })() // Close must not wait for the deadline
	conn, err := s.admit(entry)
	if err != nil {
		entry.Leave()
		_ = raw.Close()
		return
	}
	p := &peer{Conn: conn, stream: s, entry: entry}
	s.served.Add(1)
	s.mu.Lock()
	s.peers[p] = struct{}{}
	s.mu.Unlock()
	select {
	case s.accepted <- p:
	case <-s.life.Done():
		_ = p.Close()
	}
}

// Accept implements net.Listener.
func (s *stream) Accept() (net.Conn, error) {
	select {
	case conn := <-s.accepted:
		return conn, nil
	case <-s.life.Done():
		return nil, net.ErrClosed
	}
}

// Close implements net.Listener. It disconnects peers, which the library leaves
// open, and waits for their handlers: a heartbeat is handled there and may be
// about to write a term to the log that is closed next.
func (s *stream) Close() error {
	var err error
	s.once.Do(func() {
		s.end()
		err = s.listener.Close()
		s.wait.Wait()
		s.mu.Lock()
		for p := range s.peers {
			_ = p.Conn.Close()
		}
		s.mu.Unlock()
		s.served.Wait()
	})
	return err
}

// Addr implements net.Listener: where others reach this node.
func (s *stream) Addr() net.Addr { return s.advertise }

// Dial implements hraft.StreamLayer.
func (s *stream) Dial(address hraft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	conn, err := s.reach(string(address), timeout)
	if err == nil {
		s.connected.Store(true)
		conn, err = s.secure(conn, timeout)
	}
	if err != nil {
		return nil, err
	}
	_ = conn.SetWriteDeadline(time.Now().Add(timeout))
	if _, err := conn.Write(s.hello); err != nil {
		return nil, errors.Join(err, conn.Close())
	}
	return conn, conn.SetWriteDeadline(time.Time{})
}

// reach connects, retrying for a while if the connection is refused.
func (s *stream) reach(address string, timeout time.Duration) (net.Conn, error) {
	for end := time.Now().Add(min(timeout, redialFor)); ; {
		conn, err := net.DialTimeout("tcp", address, timeout)
		if !errors.Is(err, syscall.ECONNREFUSED) || time.Now().After(end) {
			return conn, err
		}
		if !wait.Sleep(s.dialling, redialEvery) {
			return nil, err
		}
	}
}

// transport is the library's over stream. It sends nothing to followers while
// the log disk hangs: heartbeats run beside raft's main loop, so a leader that
// can store nothing would otherwise keep its followers waiting for ever.
type transport struct {
	*hraft.NetworkTransport
	node     *Node
	answered sync.Map // by hraft.ServerID: the time.Time of its last answer
}

// hungAfter is how many election timeouts one log write may take. A disk that is merely busy
// takes more than one, and an election would only add to its load.
const hungAfter = 4

// LastAnswer is when a server last answered a Raft message of this one; zero: never. A leader
// sends a voter at least five heartbeats per election timeout, and a non-voter one in about two
// election timeouts; see Attend.
func (n *Node) LastAnswer(node string) time.Time {
	if at, ok := n.trans.answered.Load(hraft.ServerID(node)); ok {
		return at.(time.Time)
	}
	return time.Time{}
}

// plainPolicy admits every connection and offers no TLS. A node without a Guard uses it to bound the
// connections that have not greeted.
type plainPolicy struct{}

func (plainPolicy) ClientTLS() (*tls.Config, error)  { return nil, nil }
func (plainPolicy) ServerTLS() *tls.Config           { return nil }
func (plainPolicy) Admit(*tls.ConnectionState) error { return nil }
func (plainPolicy) Changed() <-chan struct{}         { return nil }

// secure applies the policy to a dialled connection. A plain one is closed as soon as the policy
// dials TLS, because the library would keep it in its pool for ever.
func (s *stream) secure(raw net.Conn, timeout time.Duration) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(s.dialling, timeout)
	defer cancel()
	policy := s.guard.Policy()
	conn, err := socket.Secure(ctx, raw, policy)
	if err != nil || conn != raw {
		return conn, err
	}
	return watchedConn{raw, socket.Watch(policy, func() {
		if config, _ := policy.ClientTLS(); config != nil {
			_ = raw.Close()
			s.switched()
		}
	})}, nil
}

type watchedConn struct {
	net.Conn
	unwatch func()
}

func (c watchedConn) Close() error {
	c.unwatch()
	return c.Conn.Close()
}

// refuse answers the peer's first call with the reason, so that the peer logs it.
// The library's answer is two MessagePack values: an error text and a response.
func refuse(conn net.Conn, reason error) {
	const string32, emptyMap = 0xdb, 0x80
	text := reason.Error()
	answer := binary.BigEndian.AppendUint32([]byte{string32}, uint32(len(text)))
	_, _ = conn.Write(append(append(answer, text...), emptyMap))
	if half, ok := conn.(interface{ CloseWrite() error }); ok && half.CloseWrite() == nil {
		_, _ = io.CopyN(io.Discard, conn, MaxCommand) // closing now would fail the peer's write first
	}
}
