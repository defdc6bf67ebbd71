package kernel

import (
	"fmt"
	"os"
	"path/filepath"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/nbd/kernel/internal/ktls"
)

// This file keeps signals from breaking TLS devices; see "Signals" in DESIGN.md.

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
