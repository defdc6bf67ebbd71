// Package ktls passes a TLS 1.3 connection to Linux. Its socket then encrypts for every user,
// including a driver that outlives the process.
package ktls

import (
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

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
