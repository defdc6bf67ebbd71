package kernel

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/nbd/kernel/internal/ktls"
	"github.com/gabion-storage/gabion/nbd/kernel/internal/selinux"
)

// Requirement is one thing that devices need from the host.
type Requirement struct {
	Name   string
	Module string // the kernel module that Test needs, and may cause to be loaded; empty if none
	Met    string // describes a host that passes Test without advice
	// Test returns an error if devices cannot work, and advice if they can work better.
	Test func() (advice []string, err error)
}

// Requirements returns the parts of Check, for callers that report each of them.
func (l *Linux) Requirements() []Requirement {
	return []Requirement{
		{Name: "nbd-driver", Module: "nbd", Met: "it answers, with the recommended parameters", Test: func() ([]string, error) {
			return l.moduleAdvice(), l.checkDriver()
		}},
		{Name: "kernel-version", Met: "no known problem", Test: func() ([]string, error) {
			return versionAdvice(uname()), checkBackends(uname())
		}},
		{Name: "socket-destroy", Module: "tcp_diag", Met: "the kernel closes sockets on request", Test: func() ([]string, error) {
			return nil, l.checkDestroy()
		}},
		{Name: "kernel-tls", Module: "tls", Met: "signals do not break its sockets, or Gabion prevents that", Test: l.guardAdvice},
		{Name: "selinux", Met: "it is not enforcing, or lets confined processes use devices", Test: selinuxAdvice},
	}
}

// Check implements Kernel.
func (l *Linux) Check() (advice []string, err error) {
	for _, r := range l.Requirements() {
		more, err := r.Test()
		if err != nil {
			return nil, err
		}
		advice = append(advice, more...)
	}
	if _, err := os.Stat(l.dev); err != nil {
		return nil, fmt.Errorf("%w: %s is missing: mount it from the host", block.ErrPrecondition, l.dev)
	}
	return advice, nil
}

func (l *Linux) checkDriver() error {
	c, _, err := openFamily()
	if err == nil {
		_ = c.Close()
	} else if _, absent := os.Stat(filepath.Join(l.sys, "module/nbd")); absent == nil && errors.Is(err, block.ErrPrecondition) {
		err = fmt.Errorf("%w: the nbd driver is loaded but unreachable: run in the host's network namespace (hostNetwork: true)", block.ErrPrecondition)
	}
	return err
}

// checkBackends rejects a kernel without backend identifiers. Its devices could not even be removed
// safely, because they would look like those of any other program.
func checkBackends(release, _ string) error {
	var major, minor int
	n, _ := fmt.Sscanf(release, "%d.%d", &major, &minor)
	if n == 2 && slices.Compare([]int{major, minor}, []int{5, 14}) < 0 {
		return fmt.Errorf("%w: kernel %s lacks NBD backend identifiers, which are needed to identify devices: use Linux 5.14 or later",
			block.ErrPrecondition, release)
	}
	return nil
}

// checkDestroy tests SOCK_DESTROY on a loopback connection that it creates.
func (l *Linux) checkDestroy() error {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return fmt.Errorf("%w: a socket on loopback: %w", block.ErrPrecondition, err)
	}
	defer ln.Close()
	conn, err := new(net.Dialer).DialContext(context.Background(), "tcp", ln.Addr().String())
	if err != nil {
		return fmt.Errorf("%w: a connection on loopback: %w", block.ErrPrecondition, err)
	}
	s := &tcpSocket{TCPConn: conn.(*net.TCPConn)}
	defer s.Close()
	if err := s.configure(); err != nil {
		return err
	}
	if i, err := l.Socket(s.ID()); err != nil {
		return fmt.Errorf("%w: this kernel cannot list sockets: load tcp_diag (modprobe tcp_diag): %w", block.ErrPrecondition, err)
	} else if !i.Established {
		return fmt.Errorf("%w: this kernel reports a new connection as closed", block.ErrPrecondition)
	}
	if err := l.Destroy(s.ID()); err != nil {
		return err
	}
	if i, err := l.Socket(s.ID()); err == nil && i.Established {
		return fmt.Errorf("%w: this kernel does not close sockets on SOCK_DESTROY", block.ErrPrecondition)
	}
	return nil
}

// selinuxAdvice labels a loopback connection as a device's would be, and asks the policy about it.
// Only a write to a real device would show whether the kernel applies the policy there. It does so
// once, because the plugin repeats Check for every probe, and logs only the first advice.
var selinuxAdvice = sync.OnceValues(func() ([]string, error) {
	if !selinux.Enforcing() {
		return nil, nil
	}
	domains, socketType, err := deniedWriters()
	if err != nil {
		return []string{fmt.Sprintf("cannot ask SELinux whether confined processes may use devices (%v): run this as root", err)}, nil
	} else if len(domains) == 0 {
		return nil, nil
	}
	return []string{fmt.Sprintf("before Linux 6.18 and 6.12.56, each write of a process in %s breaks its device's connection: "+
		"run semodule -i on a file gabion.cil with the line (allow domain %s (tcp_socket (write)))", strings.Join(domains, " or "), socketType)}, nil
})

func deniedWriters() (domains []string, socketType string, err error) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, "", err
	}
	defer ln.Close()
	conn, label, err := selinux.Dial(context.Background(), net.Dialer{Timeout: connectTimeout}, ln.Addr().String())
	if err != nil {
		return nil, "", err
	}
	defer conn.Close()
	return selinux.Denied(label)
}

// moduleAdvice warns about harmful module parameters.
func (l *Linux) moduleAdvice() []string {
	d := sysDir{path: filepath.Join(l.sys, "module/nbd/parameters")}
	var advice []string
	for _, name := range []string{"nbds_max", "max_part"} {
		if v := d.text(name); v != "" && v != "0" {
			advice = append(advice, fmt.Sprintf("the nbd module has %s=%s: load it with nbds_max=0 max_part=0 (options nbd nbds_max=0 max_part=0"+
				" in /etc/modprobe.d), or devices may be busy or hang during partition scans", name, v))
		}
	}
	return advice
}

// floors are the first releases of a series without known use-after-frees in the driver. A test of
// behaviour could crash the host, so the version must do.
var floors = [][3]int{{6, 1, 162}, {6, 12, 63}}

// uname returns the kernel's identification. It cannot fail.
func uname() (release, version string) {
	var u unix.Utsname
	_ = unix.Uname(&u)
	return unix.ByteSliceToString(u.Release[:]), unix.ByteSliceToString(u.Version[:])
}

// versionAdvice warns if the kernel predates the nbd fixes of its series. It understands
// kernel.org's version numbers and those in Debian's version string.
func versionAdvice(release, version string) []string {
	v, ok := kernelVersion(release, version)
	if !ok {
		return nil
	}
	if slices.Compare(v[:], []int{6, 1, 0}) < 0 {
		return []string{fmt.Sprintf("kernel %s is older than any that Gabion was tested on: use 6.1.162, 6.12.63 or later", release)}
	}
	for _, f := range floors {
		if v[0] == f[0] && v[1] == f[1] && v[2] < f[2] {
			return []string{fmt.Sprintf("kernel %d.%d.%d has known bugs in its nbd driver: use %d.%d.%d or later", v[0], v[1], v[2], f[0], f[1], f[2])}
		}
	}
	return nil
}

var debianVersion = regexp.MustCompile(`\bDebian (\d+\.\d+\.\d+)`)

// kernelVersion returns the upstream version, or false if the distribution hides it.
func kernelVersion(release, version string) (v [3]int, ok bool) {
	text := release
	if m := debianVersion.FindStringSubmatch(version); m != nil {
		text = m[1]
	}
	parts := strings.SplitN(text, ".", 3)
	if len(parts) < 3 {
		return v, false
	}
	parts[2], _, _ = strings.Cut(parts[2], "-")
	for i, p := range parts {
		n, err := strconv.Atoi(p)
		if err != nil {
			return v, false
		}
		v[i] = n
	}
	// A fixed x.y.0 is a distribution's own numbering, and identifies only the series.
	return v, v[2] > 0 || slices.Compare(v[:], []int{6, 1, 0}) < 0
}

// The guard keeps signals from breaking TLS devices; see "Signals" in DESIGN.md.

// guardedRequestKiB bounds a guarded device's data in flight to 16 MiB.
const guardedRequestKiB = 128

// signalsBreakTLS also returns true if the test fails, because the guard is harmless.
var signalsBreakTLS = sync.OnceValue(func() bool {
	survives, err := ktls.SurvivesSignals()
	return err != nil || !survives
})

// NeedsGuard implements Kernel.
func (l *Linux) NeedsGuard() bool { return signalsBreakTLS() }

// BoundRequests implements Kernel.
func (l *Linux) BoundRequests(index int, backend string) error {
	return l.SetAttribute(index, backend, "queue/max_sectors_kb", guardedRequestKiB)
}

// guardAdvice tries the guard if the kernel needs it. It does not load the module tls.
func (l *Linux) guardAdvice() ([]string, error) {
	if _, err := os.Stat(filepath.Join(l.sys, "module/tls")); err != nil || !signalsBreakTLS() {
		return nil, nil
	}
	fd, err := unix.Socket(unix.AF_INET, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err == nil {
		defer unix.Close(fd)
		err = ktls.NeverBlock(fd)
	}
	if err != nil {
		return []string{fmt.Sprintf("signals break this kernel's TLS sockets, and Gabion cannot prevent that (%v), so it refuses TLS devices: "+
			"grant CAP_NET_ADMIN, or use Linux 6.12.104, 7.2 or later", err)}, nil
	}
	return nil, nil
}
