package trust

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/netip"
	"os"
	"os/user"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// The CLI does not know a server's data directory, so the server names its credentials file on an
// abstract UNIX socket, in one line that is empty while it dials without TLS. The path is no
// secret: the file's permissions decide who may use it.

// localTimeout bounds the wait for a server that is starting or frozen.
const localTimeout = 5 * time.Second

func localSocket(host netip.Addr, port string) string {
	if host.IsUnspecified() {
		return "@gabion/*:" + port
	}
	return "@gabion/" + net.JoinHostPort(host.Unmap().String(), port)
}

// ListenLocal binds the socket that belongs to a metadata listener.
func ListenLocal(metadata net.Listener) (net.Listener, error) {
	_, port, err := net.SplitHostPort(metadata.Addr().String())
	if err != nil {
		return nil, err
	}
	return net.Listen("unix", localSocket(metadata.Addr().(*net.TCPAddr).AddrPort().Addr().Unmap(), port))
}

// ServeLocal answers Local until ctx ends.
func (k *Keeper) ServeLocal(ctx context.Context, l net.Listener) {
	err := socket.Accept(ctx, l, k.config.Log, func(conn net.Conn) {
		path := ""
		if k.Mode() >= metapb.TLSMode_TLS_OPTIONAL {
			path = k.store.path(credentialsFile)
		}
		_, _ = io.WriteString(conn, path+"\n")
		_ = conn.Close()
	})
	if err != nil {
		k.config.Log.Warn("the CLI on this machine can no longer find this server's credentials, and needs --credentials", "err", err)
	}
}

// Local looks for a server of this machine at one of the metadata addresses, run by this user or,
// if the caller is root, by a trusted user. It returns the path of the server's credentials, which
// is empty while that server dials without TLS.
func Local(ctx context.Context, servers []string) (path string, found bool) {
	ctx, cancel := context.WithTimeout(ctx, localTimeout)
	defer cancel()
	lines := make(chan string, len(servers))
	for _, address := range servers {
		go func() { lines <- askAt(ctx, strings.TrimSpace(address)) }()
	}
	for range servers {
		if path, found := strings.CutSuffix(<-lines, "\n"); found {
			return path, true
		}
	}
	return "", false
}

// askAt returns the line of the local server at an address, or "" if there is none.
func askAt(ctx context.Context, address string) string {
	host, port, _ := net.SplitHostPort(address)
	ips, _ := net.DefaultResolver.LookupNetIP(ctx, "ip", cmp.Or(host, "localhost"))
	if ips = slices.DeleteFunc(ips, isRemote); len(ips) == 0 {
		return ""
	}
	for _, ip := range append(ips, netip.IPv4Unspecified()) {
		if line := ask(ctx, localSocket(ip, port)); line != "" {
			return line
		}
	}
	return ""
}

// LocalAddress returns the address of this machine's server with the port of a loopback address. It
// prefers that address while anything listens there, such as a tunnel to another cluster.
func LocalAddress(loopback string) string {
	listens := func(network, address string) bool {
		conn, err := net.DialTimeout(network, address, localTimeout)
		return err == nil && conn.Close() == nil
	}
	_, port, _ := net.SplitHostPort(loopback)
	for _, ip := range ownAddresses() {
		if !ip.IsLoopback() && listens("unix", localSocket(ip, port)) && !listens("tcp", loopback) {
			return net.JoinHostPort(ip.String(), port)
		}
	}
	return loopback
}

func isRemote(ip netip.Addr) bool {
	ip = ip.Unmap()
	return !ip.IsLoopback() && !ip.IsUnspecified() && !slices.Contains(ownAddresses(), ip)
}

func ownAddresses() (ips []netip.Addr) {
	all, _ := net.InterfaceAddrs()
	for _, a := range all {
		if prefix, err := netip.ParsePrefix(a.String()); err == nil {
			ips = append(ips, prefix.Addr())
		}
	}
	return ips
}

func ask(ctx context.Context, name string) string {
	conn, err := net.DialUnix("unix", nil, &net.UnixAddr{Name: name})
	if err != nil {
		return ""
	}
	defer conn.Close()
	uid, err := peerUser(conn)
	own := uid == os.Geteuid()
	if err != nil || !own && (os.Geteuid() != 0 || !trusted(uid)) {
		return ""
	}
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	line, _ := io.ReadAll(io.LimitReader(conn, unix.PathMax))
	if !own && string(line) == "\n" { // another user must not talk root out of its credentials
		return ""
	}
	return string(line)
}

func peerUser(conn *net.UnixConn) (uid int, err error) {
	raw, err := conn.SyscallConn()
	if err != nil {
		return 0, err
	}
	var peer *unix.Ucred
	if closed := raw.Control(func(fd uintptr) {
		peer, err = unix.GetsockoptUcred(int(fd), unix.SOL_SOCKET, unix.SO_PEERCRED)
	}); closed != nil || err != nil {
		return 0, cmp.Or(closed, err)
	}
	return int(peer.Uid), nil
}

// While no server runs, any local user can listen on a server's port and on its abstract socket. A
// client that has no credentials yet cannot authenticate the listener, so it checks who owns it.

// serviceUser runs the server of the Debian package.
const serviceUser = "gabion"

// trusted reports whether this process may take a local user's server for its own cluster.
func trusted(uid int) bool {
	if uid == 0 || uid == os.Geteuid() || os.Geteuid() == 0 && os.Getenv("SUDO_UID") == strconv.Itoa(uid) {
		return true
	}
	service, err := user.Lookup(serviceUser)
	return err == nil && service.Uid == strconv.Itoa(uid)
}

// CheckOwner returns ErrPermission if an untrusted user has a socket at a TCP address of this
// machine. Connected sockets count too, because a listener can close after it has accepted.
func CheckOwner(address netip.AddrPort) error {
	proc, err := procfs.NewFS("/proc/self") // a mount option can hide /proc/net
	if err != nil {
		return err
	}
	//nolint:staticcheck // these are deprecated as slow on busy hosts, but a command reads them once for a connection
	for _, read := range []func() (procfs.NetTCP, error){proc.NetTCP, proc.NetTCP6} {
		sockets, err := read()
		if err != nil && !errors.Is(err, fs.ErrNotExist) { // IPv6 may be off
			return err
		}
		for _, s := range sockets {
			there := s.LocalPort == uint64(address.Port()) && (s.LocalAddr.IsUnspecified() || s.LocalAddr.Equal(net.IP(address.Addr().AsSlice())))
			if there && !trusted(int(s.UID)) {
				return fmt.Errorf("%w: the port %s belongs to another user (uid %d), who may pose as your server: "+
					"pass --credentials, or --server %[2]s if you trust that user", block.ErrPermission, address, s.UID)
			}
		}
	}
	return nil
}
