package daemon

import (
	"fmt"
	"os"
	"strings"
	"syscall"
)

// awake is the setting of GODEBUG with which the monitor of Go's runtime never falls asleep. It is there for a trace, of which this asks for
// one line ("SCHED 0ms: …") every 24 days that the machine is up.
const awake = "schedtrace=2147483647"

// StayAwake has the thread by which Go's runtime monitors system calls look around every 10 ms. By default it falls asleep whenever the
// process rests, and the next system call wakes it: for a server that rests between any two requests that is a fourth of what a write costs.
//
// A runtime reads the setting at its start only, so the process starts anew, once, with the same id, arguments and files. StayAwake then
// does not return. Call it from the main thread, before anything is opened or started. An error means that all is as it was.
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
	return startAnew()
}

// startAnew returns only if it failed.
func startAnew() error {
	self, err := os.Executable() // and not /proc/self/exe: the process would have its name
	if err == nil {
		err = syscall.Exec(self, os.Args, os.Environ())
	}
	return fmt.Errorf("re-executing the process: %w", err)
}
