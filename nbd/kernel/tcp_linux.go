package kernel

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/nbd/internal/alive"
	"github.com/gabion-storage/gabion/nbd/kernel/internal/ktls"
	"github.com/gabion-storage/gabion/nbd/kernel/internal/selinux"
)

const (
	connectTimeout  = time.Second // per address; short, so that a lost SYN costs little
	greetingTimeout = 2 * time.Second
)

// TCP is the network Dialer. Kernel devices use TCP even on the server's own host, because
// SOCK_DESTROY does not support UNIX sockets.
type TCP struct{}

// Dial implements Dialer.
func (TCP) Dial(ctx context.Context, t client.Target) (Socket, client.Export, error) {
	s, err := greeted(ctx, t.Address)
	if err != nil {
		return nil, client.Export{}, err
	}
	export, err := s.negotiate(ctx, t)
	if err == nil {
		err = s.configure()
	}
	if err != nil {
		_ = s.Close()
		return nil, client.Export{}, err
	}
	return s, export, nil
}

// Reach implements Dialer.
func (TCP) Reach(ctx context.Context, address string) error {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout+greetingTimeout)
	defer cancel()
	return alive.Greet(ctx, address)
}

// missingTLS returns the operator's error if err shows that the kernel lacks TLS, otherwise nil.
func missingTLS(err error) error {
	if !errors.Is(err, ktls.ErrUnsupported) {
		return nil
	}
	return fmt.Errorf("%w: devices must use TLS, but %w, or on a trusted network run `gabion tls set --plain-nbd=true`", block.ErrPrecondition, err)
}

// greeted connects to a server and waits for its greeting, which is not read yet.
func greeted(ctx context.Context, address string) (*tcpSocket, error) {
	d := net.Dialer{
		Timeout: connectTimeout,
		// Detect a broken connection during the handshake, while the server drains older sessions.
		KeepAliveConfig: net.KeepAliveConfig{Enable: true, Idle: time.Second, Interval: time.Second, Count: 9},
	}
	conn, _, err := selinux.Dial(ctx, d, address)
	if err != nil {
		return nil, unavailable(err)
	}
	s := &tcpSocket{TCPConn: conn.(*net.TCPConn)}
	err = unavailable(socket.LimitDelivery(s, alive.BrokenAfter))
	if err == nil {
		err = s.awaitGreeting()
	}
	if err != nil {
		_ = s.Close()
		return nil, err
	}
	return s, nil
}

type tcpSocket struct {
	*net.TCPConn
	id SocketID
}

// awaitGreeting waits for the server's first byte. A healthy server sends it immediately, so a
// frozen one is detected quickly although a handshake may take long.
func (s *tcpSocket) awaitGreeting() error {
	raw, err := s.SyscallConn()
	if err == nil {
		err = s.SetReadDeadline(time.Now().Add(greetingTimeout))
	}
	if err == nil {
		err = raw.Read(func(fd uintptr) bool {
			_, _, err := unix.Recvfrom(int(fd), make([]byte, 1), unix.MSG_PEEK)
			return !errors.Is(err, unix.EAGAIN)
		})
	}
	if err == nil {
		err = s.SetReadDeadline(time.Time{})
	}
	if err != nil {
		return fmt.Errorf("%w: the server at %v accepted the connection but sent no greeting", block.ErrUnavailable, s.RemoteAddr())
	}
	return nil
}

// negotiate opens the export. With TLS the kernel encrypts everything after the TLS handshake, so
// the server's answer proves that the kernel has the right keys.
func (s *tcpSocket) negotiate(ctx context.Context, t client.Target) (client.Export, error) {
	var offloadErr error // Negotiate keeps only its text
	_, export, err := client.Negotiate(ctx, s, t, false, func(ctx context.Context, _ net.Conn, config *tls.Config) (net.Conn, error) {
		secured, err := socket.Upgrade(ctx, s, config)
		if err != nil {
			return nil, err
		}
		return s, unavailable(socket.Control(s, func(fd int) error {
			if offloadErr = ktls.Offload(secured.(*socket.TLSConn), fd); offloadErr == nil && signalsBreakTLS() {
				return ktls.NeverBlock(fd)
			}
			return offloadErr
		}))
	})
	return export, cmp.Or(missingTLS(offloadErr), err)
}

// ID implements Socket.
func (s *tcpSocket) ID() SocketID { return s.id }

// configure lets the connection survive silence. It closes when the peer has been gone for 90 s.
// Keepalives are frequent, because only they show a broken connection that has nothing to send.
func (s *tcpSocket) configure() error {
	slow := net.KeepAliveConfig{Enable: true, Idle: 2 * time.Second, Interval: 2 * time.Second, Count: 44}
	s.id = SocketID{
		Local:  unmapped(s.LocalAddr().(*net.TCPAddr).AddrPort()),
		Remote: unmapped(s.RemoteAddr().(*net.TCPAddr).AddrPort()),
	}
	err := socket.Control(s, func(fd int) (err error) {
		s.id.Cookie, err = unix.GetsockoptUint64(fd, unix.SOL_SOCKET, unix.SO_COOKIE)
		return err
	})
	return unavailable(cmp.Or(err, s.SetKeepAliveConfig(slow), socket.LimitDelivery(s, 0)))
}

// unavailable wraps the failure of a socket, which another try may not have.
func unavailable(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%w: %w", block.ErrUnavailable, err)
}
