package daemon

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"strconv"
	"sync"
	"syscall"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
)

// ListenTCP binds host:port; port 0 selects a free port. Errors name flag as the remedy. A port
// that is already bound yields ErrInUse.
func ListenTCP(host string, port int, flag string) (net.Listener, error) {
	address := net.JoinHostPort(host, strconv.Itoa(port))
	l, err := socket.Listen(address)
	switch {
	case err == nil:
		return l, nil
	case errors.Is(err, syscall.EADDRINUSE):
		return nil, fmt.Errorf("%w: %s: address already in use by another process: stop it, or choose another port with %s", block.ErrInUse, address, flag)
	case errors.Is(err, syscall.EADDRNOTAVAIL):
		return nil, fmt.Errorf("%w: %s is not an address of this machine: correct --listen", block.ErrInvalid, host)
	case errors.Is(err, syscall.EACCES):
		return nil, fmt.Errorf("%w: not permitted to listen on %s: choose a port above 1023 with %s", block.ErrPermission, address, flag)
	}
	return nil, fmt.Errorf("%w: listening on %s (%s): %v", block.ErrUnavailable, address, flag, err)
}

// IsLoopback reports whether only this machine can reach host, an address or "localhost".
func IsLoopback(host string) bool {
	if host == "localhost" {
		return true
	}
	a, err := netip.ParseAddr(host)
	return err == nil && a.Unmap().IsLoopback()
}

// maxSocketPath is the longest path in sockaddr_un, excluding the terminating NUL.
const maxSocketPath = 107

// ListenUnix binds a UNIX socket at an absolute path. It replaces a stale socket, returns ErrInUse
// for a live one, and rejects any other file without touching it. Errors name flag as the remedy.
// Closing the listener removes the path only if it is still this listener's socket.
//
// The check and the bind happen under a lock on the directory, so two servers that start together
// cannot both replace the same stale socket.
func ListenUnix(path, flag string) (net.Listener, error) {
	if len(path) > maxSocketPath {
		return nil, fmt.Errorf("%w: socket path %s has %d bytes, and the limit is %d: choose a shorter one with %s",
			block.ErrInvalid, path, len(path), maxSocketPath, flag)
	}
	unlock, err := lockDirectory(filepath.Dir(path), flag)
	if err != nil {
		return nil, err
	}
	defer unlock()
	if err := removeDeadSocket(path, flag); err != nil {
		return nil, err
	}
	l, err := net.ListenUnix("unix", &net.UnixAddr{Name: path, Net: "unix"})
	if err != nil {
		return nil, fmt.Errorf("%w: listening on socket %s: %w", block.ErrUnavailable, path, err)
	}
	l.SetUnlinkOnClose(false)
	own, err := os.Lstat(path)
	if err != nil {
		return nil, errors.Join(fmt.Errorf("%w: socket %s vanished: %v", block.ErrUnavailable, path, err), l.Close())
	}
	return &unixListener{UnixListener: l, path: path, own: own}, nil
}

func removeDeadSocket(path, flag string) error {
	found, err := os.Lstat(path)
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("%w: checking socket path %s: %v", block.ErrUnavailable, path, err)
	}
	if found.Mode().Type() != os.ModeSocket {
		return fmt.Errorf("%w: %s exists and is not a socket (%s): move it away, or choose another path with %s",
			block.ErrExists, path, found.Mode(), flag)
	}
	c, err := net.Dial("unix", path)
	if err == nil {
		_ = c.Close()
	}
	if !errors.Is(err, syscall.ECONNREFUSED) { // a full backlog (EAGAIN) also means a live server
		return fmt.Errorf("%w: another server is listening on socket %s: stop it, or choose another path with %s", block.ErrInUse, path, flag)
	}
	if err := os.Remove(path); err != nil {
		return fmt.Errorf("%w: removing stale socket %s: %v", block.ErrUnavailable, path, err)
	}
	return nil
}

// unixListener removes its path when closed, unless another listener has replaced it.
type unixListener struct {
	*net.UnixListener
	path string
	own  os.FileInfo
	once sync.Once
}

// Close checks the path only once, because another socket may later reuse the inode number.
func (l *unixListener) Close() error {
	l.once.Do(l.remove)
	return l.UnixListener.Close()
}

func (l *unixListener) remove() {
	unlock, err := lockDirectory(filepath.Dir(l.path), "")
	if err != nil {
		return // the owner is unknown; the next server replaces a stale socket
	}
	defer unlock()
	if now, err := os.Lstat(l.path); err == nil && os.SameFile(now, l.own) {
		_ = os.Remove(l.path)
	}
}

// lockDirectory waits for a directory's exclusive lock. The lock is held only briefly, and is
// released if the process exits.
func lockDirectory(dir, flag string) (unlock func(), err error) {
	d, err := os.Open(dir)
	if err != nil {
		return nil, fmt.Errorf("%w: the directory of the socket: %v: create it, or choose another path with %s", block.ErrNotFound, err, flag)
	}
	if err := syscall.Flock(int(d.Fd()), syscall.LOCK_EX); err != nil {
		return nil, errors.Join(fmt.Errorf("%w: locking %s: %v", block.ErrUnavailable, dir, err), d.Close())
	}
	return func() { _ = d.Close() }, nil
}

// FreePorts reserves n unused loopback ports for the life of this process. No other call, in any
// process, returns them, and servers may start and stop on them. They are below the ephemeral
// range, where outgoing connections could take them. ErrUnavailable: too few are free.
func FreePorts(n int) (ports []int, err error) {
	const first, count, tries = 20000, 12000, 1000
	for try := 0; len(ports) < n; try++ {
		port := first + rand.IntN(count)
		err := holdPort(port)
		if err != nil && try >= tries {
			return nil, fmt.Errorf("%w: finding a free port: %w", block.ErrUnavailable, err)
		}
		if err == nil {
			ports = append(ports, port)
		}
	}
	return ports, nil
}

// holdPort binds a socket that never listens, until the process exits. Binding without SO_REUSEADDR
// succeeds only on an unused port. Setting the option afterwards lets sockets that also have it,
// such as Go's listeners, share the port.
func holdPort(port int) error {
	s, err := syscall.Socket(syscall.AF_INET, syscall.SOCK_STREAM|syscall.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	if err = syscall.Bind(s, &syscall.SockaddrInet4{Port: port, Addr: [4]byte{127, 0, 0, 1}}); err == nil {
		err = syscall.SetsockoptInt(s, syscall.SOL_SOCKET, syscall.SO_REUSEADDR, 1)
	}
	if err != nil {
		return errors.Join(err, syscall.Close(s))
	}
	return nil
}
