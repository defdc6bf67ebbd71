// Package ktls passes a TLS 1.3 connection to Linux. Its socket then encrypts for every user,
// including a driver that outlives the process.
package ktls

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"net"
	"runtime"
	"slices"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/socket"
)

// The socket options of <linux/tls.h>.
const (
	optionSend    = 1
	optionReceive = 2
)

// MaxRecord is the largest TLS 1.3 record on the wire, in bytes.
const MaxRecord = 5 + 1<<14 + 256

// suite describes a cipher suite to the kernel.
type suite struct {
	cipher   uint16 // TLS_CIPHER_* of <linux/tls.h>
	saltSize int    // the kernel takes this prefix of the IV as a separate field
	module   string
}

var suites = map[uint16]suite{
	tls.TLS_AES_128_GCM_SHA256:       {cipher: 51, saltSize: 4, module: "gcm"},
	tls.TLS_AES_256_GCM_SHA384:       {cipher: 52, saltSize: 4, module: "gcm"},
	tls.TLS_CHACHA20_POLY1305_SHA256: {cipher: 54, module: "chacha20poly1305"},
}

// ErrUnsupported means that the kernel lacks TLS or the negotiated cipher.
var ErrUnsupported = errors.New("the kernel cannot encrypt connections")

// Offload ends the use of conn, which must not have been read or written, and gives its keys to the
// socket fd below it. The peer must send neither a session ticket nor a KeyUpdate, because any
// record other than data fails a read. After an error the caller must close the socket.
func Offload(conn *socket.TLSConn, fd int) error {
	send, receive := conn.Detach()
	s, known := suites[conn.State().CipherSuite]
	if !known {
		return fmt.Errorf("%w with %s", ErrUnsupported, tls.CipherSuiteName(conn.State().CipherSuite))
	}
	if err := enable(fd); err != nil {
		return err
	}
	if err := s.setKey(fd, optionSend, send); err != nil {
		return err
	}
	return s.setKey(fd, optionReceive, receive)
}

// enable also loads the module, if the process has CAP_NET_ADMIN.
func enable(fd int) error {
	err := unix.SetsockoptString(fd, unix.IPPROTO_TCP, unix.TCP_ULP, "tls")
	if errors.Is(err, unix.ENOENT) || errors.Is(err, unix.ENOPROTOOPT) {
		return fmt.Errorf("%w: load the module tls on the host (modprobe tls)", ErrUnsupported)
	}
	if err != nil {
		return fmt.Errorf("enabling kernel TLS: %w", err)
	}
	return nil
}

// setKey passes an unused key to the kernel, as a struct tls12_crypto_info_*.
func (s suite) setKey(fd, option int, key socket.TrafficKey) error {
	var sequence [8]byte
	header := binary.NativeEndian.AppendUint16(nil, tls.VersionTLS13)
	header = binary.NativeEndian.AppendUint16(header, s.cipher)
	info := slices.Concat(header, key.IV[s.saltSize:], key.Key, key.IV[:s.saltSize], sequence[:])
	err := unix.SetsockoptString(fd, unix.SOL_TLS, option, string(info))
	if errors.Is(err, unix.ENOENT) {
		return fmt.Errorf("%w: load the cipher on the host (modprobe %s)", ErrUnsupported, s.module)
	}
	if err != nil {
		return fmt.Errorf("passing a TLS key to the kernel: %w", err)
	}
	return nil
}

// The functions below handle kernels that take an interrupted send for a fatal error; see "Signals" in
// ../../DESIGN.md.

// NeverBlock lifts the limits of a socket's send buffer, so that no send waits where a signal could
// interrupt it. The caller must bound the data in flight. It needs CAP_NET_ADMIN.
func NeverBlock(fd int) error {
	err := cmp.Or(
		unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_SNDBUFFORCE, math.MaxInt32/2),
		unix.SetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_NOTSENT_LOWAT, math.MaxInt32), // hosts may set a default
	)
	if err != nil {
		return fmt.Errorf("enlarging the send buffer: %w", err)
	}
	return nil
}

// SurvivesSignals interrupts a blocked send on a loopback connection of its own, and reports whether
// the connection is intact. No driver is involved, so the host is not at risk.
func SurvivesSignals() (bool, error) {
	fd, release, err := congestedSocket()
	if err != nil {
		return false, fmt.Errorf("testing kernel TLS on loopback: %w", err)
	}
	defer release()
	sender, sent := make(chan int), make(chan error, 1)
	go func() {
		runtime.LockOSThread()
		defer runtime.UnlockOSThread()
		sender <- unix.Gettid()
		_, err := unix.SendmsgN(fd, make([]byte, 1<<20), nil, nil, unix.MSG_NOSIGNAL)
		sent <- err
	}()
	for thread := <-sender; ; {
		select {
		case err := <-sent:
			pending, optionErr := unix.GetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_ERROR)
			return err == nil && pending == 0, optionErr
		case <-time.After(time.Millisecond):
			_ = unix.Tgkill(unix.Getpid(), thread, unix.SIGURG) // Go's runtime tolerates it at any time
		}
	}
}

// congestedSocket returns a blocking TLS socket that has room for less than one record. Its first
// send therefore waits inside TCP, where the fault is.
func congestedSocket() (fd int, release func(), err error) {
	smallest := func(option int) func(_, _ string, c syscall.RawConn) error {
		return func(_, _ string, c syscall.RawConn) (err error) {
			return errors.Join(c.Control(func(fd uintptr) { err = unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, option, 1) }), err)
		}
	}
	listener, err := (&net.ListenConfig{Control: smallest(unix.SO_RCVBUF)}).Listen(context.Background(), "tcp4", "127.0.0.1:0")
	if err != nil {
		return 0, nil, err
	}
	if fd, err = unix.Socket(unix.AF_INET, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0); err != nil {
		return 0, nil, errors.Join(err, listener.Close())
	}
	// The listener's reset comes first. Otherwise the close would wait to send the rest of a record.
	release = func() { _, _ = listener.Close(), unix.Close(fd) }
	if err = prepareCongested(fd, listener.Addr().(*net.TCPAddr).Port); err != nil {
		release()
	}
	return fd, release, err
}

func prepareCongested(fd, port int) error {
	if err := unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_SNDBUF, 1); err != nil {
		return err
	}
	err := error(unix.EINTR)
	for errors.Is(err, unix.EINTR) {
		err = unix.Connect(fd, &unix.SockaddrInet4{Addr: [4]byte{127, 0, 0, 1}, Port: port})
	}
	// With a timeout, an interrupted send returns instead of starting again.
	if err = errors.Join(err, unix.SetsockoptTimeval(fd, unix.SOL_SOCKET, unix.SO_SNDTIMEO, &unix.Timeval{Sec: 5})); err != nil {
		return err
	}
	if err := enable(fd); err != nil {
		return err
	}
	err = suites[tls.TLS_AES_128_GCM_SHA256].setKey(fd, optionSend, socket.TrafficKey{Key: make([]byte, 16), IV: make([]byte, 12)})
	if errors.Is(err, ErrUnsupported) {
		err = suites[tls.TLS_CHACHA20_POLY1305_SHA256].setKey(fd, optionSend, socket.TrafficKey{Key: make([]byte, 32), IV: make([]byte, 12)})
	}
	return err
}
