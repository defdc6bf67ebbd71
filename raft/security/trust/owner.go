package trust

import (
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/netip"
	"os"
	"os/user"
	"strconv"

	"github.com/prometheus/procfs"

	"github.com/gabion-storage/gabion/internal/block"
)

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
