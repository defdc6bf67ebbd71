package kernel

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"sync"
	"time"
	"unsafe"

	"github.com/mdlayher/netlink"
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

// Layout of <linux/inet_diag.h>.
const (
	diagRequestSize = 56 // inet_diag_req_v2
	diagReplySize   = 72 // inet_diag_msg
	diagIDSize      = 48 // inet_diag_sockid, 8 bytes into the request and 4 into the reply
	diagInfo        = 2  // INET_DIAG_INFO, an attribute; 1<<(n-1) asks for it

	tcpEstablished = 1
	lostProbes     = 5
)

// sockDiag looks TCP sockets up by their addresses: one message each, no walk
// over all sockets of the machine. It does not share a lock with generic
// netlink, so it works while a call there hangs.
type sockDiag struct {
	mu   sync.Mutex
	conn *netlink.Conn // opened when it is needed
}

func (d *sockDiag) close() error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.conn == nil {
		return nil
	}
	err := d.conn.Close()
	d.conn = nil
	return err
}

func (d *sockDiag) execute(kind netlink.HeaderType, flags netlink.HeaderFlags, id SocketID) ([]netlink.Message, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.conn == nil {
		c, err := netlink.Dial(unix.NETLINK_SOCK_DIAG, nil)
		if err != nil {
			return nil, err
		}
		d.conn = c
	}
	reply, err := d.conn.Execute(netlink.Message{
		Header: netlink.Header{Type: kind, Flags: netlink.Request | flags}, Data: diagRequest(id),
	})
	var refusal unix.Errno
	if err != nil && !errors.As(err, &refusal) {
		// This is not a kernel reply, so the next message may still belong to this query.
		_ = d.conn.Close()
		d.conn = nil
	}
	return reply, err
}

// Socket implements Kernel.
func (l *Linux) Socket(id SocketID) (SocketInfo, error) {
	reply, err := l.diag.execute(unix.SOCK_DIAG_BY_FAMILY, 0, id)
	if err != nil {
		return SocketInfo{}, fmt.Errorf("looking up a socket: %w", refused(err))
	}
	for _, m := range reply {
		if len(m.Data) >= diagReplySize {
			return diagReply(m.Data)
		}
	}
	return SocketInfo{}, fmt.Errorf("%w: the kernel did not answer a socket query", block.ErrUnavailable)
}

// Destroy implements Kernel.
func (l *Linux) Destroy(id SocketID) error {
	_, err := l.diag.execute(unix.SOCK_DESTROY, netlink.Acknowledge, id)
	if errors.Is(err, unix.ENOENT) {
		return nil
	}
	if errors.Is(err, unix.EOPNOTSUPP) {
		return fmt.Errorf("%w: this kernel cannot close a device's sockets: it was built without CONFIG_INET_DIAG_DESTROY", block.ErrPrecondition)
	}
	if err != nil {
		return fmt.Errorf("closing a socket: %w", refused(err))
	}
	return nil
}

// diagRequest is an inet_diag_req_v2 for one socket.
func diagRequest(id SocketID) []byte {
	p := make([]byte, diagRequestSize)
	p[0], p[1], p[2] = unix.AF_INET6, unix.IPPROTO_TCP, 1<<(diagInfo-1)
	local, remote := id.Local.Addr(), id.Remote.Addr()
	if local.Is4() {
		p[0] = unix.AF_INET
	}
	binary.NativeEndian.PutUint32(p[4:], ^uint32(0)) // in any state
	binary.BigEndian.PutUint16(p[8:], id.Local.Port())
	binary.BigEndian.PutUint16(p[10:], id.Remote.Port())
	copy(p[12:28], local.AsSlice())
	copy(p[28:44], remote.AsSlice())
	binary.NativeEndian.PutUint32(p[48:], uint32(id.Cookie))
	binary.NativeEndian.PutUint32(p[52:], uint32(id.Cookie>>32))
	return p
}

// diagReply reads an inet_diag_msg with its attributes.
func diagReply(p []byte) (SocketInfo, error) {
	info := SocketInfo{
		Established: p[1] == tcpEstablished,
		Untaken:     binary.NativeEndian.Uint32(p[4+diagIDSize+4:]),
		Unsent:      binary.NativeEndian.Uint32(p[4+diagIDSize+8:]),
	}
	d, err := netlink.NewAttributeDecoder(p[diagReplySize:])
	if err != nil {
		return info, fmt.Errorf("%w: parsing the kernel's reply to a socket query: %w", block.ErrUnavailable, err)
	}
	for d.Next() {
		if d.Type() != diagInfo {
			continue
		}
		var tcp unix.TCPInfo // the kernel's may be shorter or longer
		copy(unsafe.Slice((*byte)(unsafe.Pointer(&tcp)), unsafe.Sizeof(tcp)), d.Bytes())
		info.Taken = tcp.Bytes_received - uint64(info.Untaken)
		info.Sent = tcp.Bytes_acked + uint64(info.Unsent)
		// Probes of a closed window become rare, so the loss of a few says little.
		probing := tcp.Probes > 0 && info.Unsent == 0 || tcp.Probes >= lostProbes
		info.AwaitsAck = tcp.Unacked > 0 && tcp.Snd_wnd > 0 || probing
	}
	return info, nil
}

// unmapped normalizes an address to the socket's family, removing IPv4 mapping and the zone.
func unmapped(a netip.AddrPort) netip.AddrPort {
	return netip.AddrPortFrom(a.Addr().Unmap().WithZone(""), a.Port())
}
