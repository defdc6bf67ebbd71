// Package tunnel carries the connection of the kernel's NFS client to a volume's exporter: a Relay
// on the client, and a Gateway on the exporter. See "The tunnel" in ../DESIGN.md.
package tunnel

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/atomicfile"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
)

// The byte that a gateway sends after the TLS handshake.
const (
	accepted byte = iota
	notExported
	notPublished
)

const (
	handshakeTimeout = 5 * time.Second
	// ackTimeout ends a connection whose peer acknowledges nothing. After a partition, a new one
	// recovers sooner than TCP's retransmissions do.
	ackTimeout = 15 * time.Second
	retryPause = 100 * time.Millisecond
)

// Gateway admits the clients of the volumes that this node exports.
type Gateway struct {
	Key *Key
	Log *slog.Logger
	// Connect returns a connection to a volume's NFS server, and the set that it joins. It returns
	// ErrPermission if the key is not that of a client.
	Connect func(volume string, client ed25519.PublicKey) (net.Conn, *Links, error)
}

// anyKey is the policy of a gateway's port. Connect decides on the key of a peer that has proved
// one.
type anyKey struct {
	socket.DialPolicy
	config *tls.Config
}

func (p anyKey) ServerTLS() *tls.Config         { return p.config }
func (anyKey) Admit(*tls.ConnectionState) error { return nil }

// Serve accepts connections until ctx ends. It then closes them and the listener.
func (g Gateway) Serve(ctx context.Context, l net.Listener) {
	guard := socket.NewGuard(anyKey{socket.Fixed(nil), g.Key.config()}, g.Log)
	defer guard.Close()
	var all sync.WaitGroup
	defer all.Wait()
	err := socket.Accept(ctx, l, g.Log, func(c net.Conn) {
		entry := guard.Enter(c)
		all.Go(func() {
			defer entry.Leave()
			defer c.Close()
			defer context.AfterFunc(ctx, func() { _ = c.Close() })()
			g.serve(ctx, entry)
		})
	})
	if err != nil {
		g.Log.Error("the NFS gateway accepts no more connections; restart this plugin", "err", err)
	}
}

func (g Gateway) serve(ctx context.Context, entry *socket.Entry) {
	c, err := entry.StartTLS()
	if err != nil || entry.Admit() != nil {
		return
	}
	server, links, err := g.Connect(c.State().ServerName, peerKey(*c.State()))
	switch {
	case errors.Is(err, block.ErrPermission):
		_, _ = c.Write([]byte{notPublished})
	case err != nil:
		_, _ = c.Write([]byte{notExported})
	default:
		defer context.AfterFunc(ctx, func() { _ = server.Close() })()
		_, _ = c.Write([]byte{accepted}) // forward notices an error
		links.forward(c, server)
	}
}

// Dial connects to a volume's NFS server through the gateway that has an address and a key.
func (k *Key) Dial(ctx context.Context, address string, gateway ed25519.PublicKey, volume string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, handshakeTimeout)
	defer cancel()
	dialer := net.Dialer{Control: func(_, _ string, c syscall.RawConn) (refused error) {
		err := c.Control(func(fd uintptr) {
			refused = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, int(ackTimeout.Milliseconds()))
		})
		return errors.Join(err, refused)
	}}
	raw, err := dialer.DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", block.ErrUnavailable, err)
	}
	config := k.config()
	config.ServerName = volume
	config.VerifyConnection = func(s tls.ConnectionState) error {
		if key := peerKey(s); key == nil || !key.Equal(gateway) {
			return errors.New("it does not have the exporter's key")
		}
		return nil
	}
	stop, verdict := context.AfterFunc(ctx, func() { _ = raw.Close() }), make([]byte, 1)
	c, err := socket.Upgrade(ctx, raw, config) // it ends before its keys are used up
	if err == nil {
		_, err = io.ReadFull(c, verdict)
	}
	switch {
	case !stop():
		err = fmt.Errorf("%w: %s does not answer", block.ErrUnavailable, address)
	case err != nil:
		err = fmt.Errorf("%w: %s: %w", block.ErrUnavailable, address, err)
	case verdict[0] == notPublished:
		err = fmt.Errorf("%w: %s does not admit this node", block.ErrPermission, address)
	case verdict[0] != accepted:
		err = fmt.Errorf("%w: %s does not serve the volume yet", block.ErrUnavailable, address)
	default:
		return c, nil
	}
	_ = raw.Close()
	return nil, err
}

// Answers reports whether the host of a gateway is alive, even if its plugin is not.
func Answers(ctx context.Context, address string) bool {
	c, err := (&net.Dialer{Timeout: time.Second}).DialContext(ctx, "tcp", address)
	if err == nil {
		_ = c.Close()
	}
	return err == nil || errors.Is(err, unix.ECONNREFUSED)
}

// Key is a node's identity in tunnels.
type Key struct {
	Public      ed25519.PublicKey
	certificate tls.Certificate // only a container for the key
}

// LoadKey reads a key from a file. It creates a new one if the file is missing or damaged.
func LoadKey(path string) (*Key, error) {
	seed, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) || err == nil && len(seed) != ed25519.SeedSize {
		seed = make([]byte, ed25519.SeedSize)
		_, _ = rand.Read(seed) // never fails
		err = atomicfile.Write(path, seed)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: the key for NFS connections: %w", block.ErrUnavailable, err)
	}
	private, blank := ed25519.NewKeyFromSeed(seed), &x509.Certificate{}
	der, err := x509.CreateCertificate(rand.Reader, blank, blank, private.Public(), private)
	return &Key{private.Public().(ed25519.PublicKey), tls.Certificate{Certificate: [][]byte{der}, PrivateKey: private}}, err
}

// config returns the settings of both sides. Each side checks the key of its peer itself.
func (k *Key) config() *tls.Config {
	return &tls.Config{MinVersion: tls.VersionTLS13, Certificates: []tls.Certificate{k.certificate}, ClientAuth: tls.RequireAnyClientCert, InsecureSkipVerify: true}
}

// peerKey returns the key that the peer has proved to hold, or nil.
func peerKey(s tls.ConnectionState) ed25519.PublicKey {
	if len(s.PeerCertificates) == 0 {
		return nil
	}
	key, _ := s.PeerCertificates[0].PublicKey.(ed25519.PublicKey)
	return key
}
