package daemon

import (
	"errors"
	"fmt"
	"os"
	"runtime"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"
)

// hardened marks a process that Harden has re-executed.
const hardened = "GABION_HARDENED"

// Harden prepares the process for memory pressure, under which the local kernel may write back
// pages to a server that itself needs memory to accept them. It tries every measure and returns an
// error for each that is unavailable. None is fatal.
//
//   - Allocations do not wait for write-back through this process (PR_SET_IO_FLUSHER, Linux 5.6,
//     CAP_SYS_RESOURCE). Threads inherit the flag, and the runtime starts threads before main, so
//     the process re-executes itself once, with the same id, arguments and files. Harden then does
//     not return. Call it from the main thread, before opening or starting anything. The
//     parent-death signal is preserved.
//   - The OOM killer chooses every other process first (oom_score_adj, CAP_SYS_RESOURCE).
//   - Pages are locked on first use, so an idle process stays small (mlockall with MCL_ONFAULT,
//     Linux 4.4, CAP_IPC_LOCK or an unlimited RLIMIT_MEMLOCK).
func Harden() []error { return take(ioFlusher, lastKilled, inMemory) }

// HardenRunner is Harden for a process that runs external tools. It keeps the default OOM score,
// because the tools would inherit the protection and may need much memory. Such a process can be
// restarted at any time, but must not hang.
func HardenRunner() []error { return take(ioFlusher, inMemory) }

// precaution is one hardening measure.
type precaution struct {
	without string // the risk if the measure is unavailable
	take    func() error
}

var (
	ioFlusher  = precaution{"its threads may deadlock on write-back to its own volumes", flushIO}
	lastKilled = precaution{"the OOM killer may choose it before other processes", surviveOOM}
	inMemory   = precaution{"its pages may be evicted under memory pressure", stayInMemory}
)

func take(all ...precaution) (missing []error) {
	for _, p := range all {
		if err := p.take(); err != nil {
			missing = append(missing, fmt.Errorf("%s: %w", p.without, err))
		}
	}
	return missing
}

func flushIO() error {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	is, err := unix.PrctlRetInt(unix.PR_GET_IO_FLUSHER, 0, 0, 0, 0)
	again := os.Getenv(hardened) != ""
	switch {
	case err != nil:
		return needs("CAP_SYS_RESOURCE", err)
	case is == 1:
		return os.Unsetenv(hardened)
	case again: // avoid an exec loop
		return errors.New("the kernel did not preserve the setting across exec")
	}
	if err := unix.Prctl(unix.PR_SET_IO_FLUSHER, 1, 0, 0, 0); err != nil {
		return needs("CAP_SYS_RESOURCE", err)
	}
	if err = os.Setenv(hardened, "1"); err == nil {
		err = reexec()
	}
	return errors.Join(err, unix.Prctl(unix.PR_SET_IO_FLUSHER, 0, 0, 0, 0), os.Unsetenv(hardened))
}

func surviveOOM() error {
	return needs("CAP_SYS_RESOURCE", os.WriteFile("/proc/self/oom_score_adj", []byte("-1000"), 0))
}

// stayInMemory locks memory only if no limit applies. Under a finite RLIMIT_MEMLOCK mlockall can
// succeed, but later mappings beyond the limit fail, and the Go runtime then ends the process.
func stayInMemory() (err error) {
	var limit unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_MEMLOCK, &limit); err != nil {
		return err
	}
	if limit.Cur != unix.RLIM_INFINITY {
		// With a limit of zero, mlockall succeeds only for a process that is exempt from the limit.
		// capget cannot tell: CAP_IPC_LOCK in a user namespace is no exemption.
		if err := unix.Setrlimit(unix.RLIMIT_MEMLOCK, &unix.Rlimit{Max: limit.Max}); err != nil {
			return err
		}
		defer func() { err = errors.Join(err, unix.Setrlimit(unix.RLIMIT_MEMLOCK, &limit)) }()
	}
	return needs("CAP_IPC_LOCK or an unlimited RLIMIT_MEMLOCK", unix.Mlockall(unix.MCL_CURRENT|unix.MCL_FUTURE|unix.MCL_ONFAULT))
}

// needs adds the required capability to a permission error.
func needs(capability string, err error) error {
	// ENOMEM reports the limit on locked memory.
	if errors.Is(err, os.ErrPermission) || errors.Is(err, unix.ENOMEM) {
		return fmt.Errorf("%w: run it with %s", err, capability)
	}
	return err
}

// awake is the GODEBUG setting that keeps the Go runtime's monitor thread from sleeping. It enables
// the scheduler trace, which prints one line ("SCHED 0ms: …") per 24 days of machine uptime.
const awake = "schedtrace=2147483647"

// StayAwake makes the Go runtime's monitor thread poll every 10 ms. By default it sleeps whenever
// the process is idle and the next system call wakes it, which is a quarter of a write's cost on a
// server that idles between requests.
//
// The runtime reads the setting only at start-up, so the process re-executes itself once, with the
// same id, arguments and files. StayAwake then does not return. Call it from the main thread,
// before opening or starting anything. After an error the process is unchanged.
func StayAwake() error {
	const name = "GODEBUG"
	settings := os.Getenv(name)
	if strings.Contains(settings, "schedtrace=") {
		return nil
	}
	if settings != "" {
		settings += ","
	}
	if err := os.Setenv(name, settings+awake); err != nil {
		return err
	}
	return reexec()
}

// reexec returns only if it failed.
func reexec() error {
	self, err := os.Executable() // not /proc/self/exe, which would rename the process to "exe"
	if err == nil {
		err = syscall.Exec(self, os.Args, os.Environ())
	}
	return fmt.Errorf("re-executing the process: %w", err)
}
