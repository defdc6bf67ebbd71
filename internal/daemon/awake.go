package daemon

import (
	"fmt"
	"os"
	"strings"
	"syscall"
)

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
