// Package mountns runs a package's tests in a private mount namespace.
//
// A new namespace copies the mounts of its parent. If a test mounts in the host's namespace, a
// package that runs beside it can therefore keep the file system in use after the test unmounts it.
// Private mounts also disappear when a test crashes.
package mountns

import (
	"errors"
	"os"
	"os/exec"
	"syscall"
)

// private is set in a test process that has a mount namespace of its own.
const private = "GABION_TEST_PRIVATE_MOUNTS"

// Private reports whether Main has given this process or an ancestor a namespace.
func Private() bool { return os.Getenv(private) != "" }

// Main executes the test binary again in a private mount namespace, if permitted, and calls run
// there. It must be TestMain's only statement, and does not return.
func Main(run func() int) {
	if Private() || os.Geteuid() != 0 {
		os.Exit(run())
	}
	cmd := exec.Command("/proc/self/exe", os.Args[1:]...)
	cmd.Stdin, cmd.Stdout, cmd.Stderr = os.Stdin, os.Stdout, os.Stderr
	// Under the race detector a process sleeps for a second at its end, and mount.Linux starts
	// many.
	cmd.Env = append(os.Environ(), private+"=1", "GORACE="+os.Getenv("GORACE")+" atexit_sleep_ms=0")
	cmd.SysProcAttr = &syscall.SysProcAttr{Unshareflags: syscall.CLONE_NEWNS, Pdeathsig: syscall.SIGKILL}
	err := cmd.Run()
	var exit *exec.ExitError
	switch {
	case err == nil:
		os.Exit(0)
	case errors.As(err, &exit):
		os.Exit(exit.ExitCode())
	}
	os.Exit(run()) // no permission to unshare; tests that need it skip
}
