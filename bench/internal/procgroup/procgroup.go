// Package procgroup runs the command that a wrapper such as bench/delay is given.
package procgroup

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/signal"

	"golang.org/x/sys/unix"
)

// Run runs a command in its own process group, and forwards signals to that group. It waits
// for the whole group, because the command's children need what the caller provides until they have
// cleaned up. It returns the command's exit code.
func Run(command, env []string) (code int, err error) {
	if err := unix.Prctl(unix.PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0); err != nil {
		return 0, fmt.Errorf("adopting the command's children: %w", err)
	}
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, unix.SIGINT, unix.SIGTERM, unix.SIGHUP, unix.SIGQUIT)
	signal.Ignore(unix.SIGTSTP) // it would stop the caller, but not the command
	defer close(signals)
	defer signal.Stop(signals)
	cmd := exec.Command(command[0], command[1:]...)
	cmd.Env = env
	cmd.Stdout, cmd.Stderr, cmd.SysProcAttr = os.Stdout, os.Stderr, &unix.SysProcAttr{Setpgid: true}
	if err := cmd.Start(); err != nil {
		return 0, err
	}
	leader := cmd.Process.Pid
	go func() {
		for s := range signals {
			_ = unix.Kill(-leader, s.(unix.Signal)) // the group may have ended already
		}
	}()
	for {
		var status unix.WaitStatus
		switch pid, err := unix.Wait4(-leader, &status, 0, nil); {
		case errors.Is(err, unix.ECHILD):
			return code, nil
		case err != nil && !errors.Is(err, unix.EINTR):
			return 0, fmt.Errorf("waiting for the command: %w", err)
		case pid == leader && status.Signaled():
			code = 128 + int(status.Signal())
		case pid == leader:
			code = status.ExitStatus()
		}
	}
}
