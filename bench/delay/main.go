// Command delay runs a command in a network namespace whose loopback traffic has a given round-trip
// time. It needs root, ip and /dev/net/tun, but not the kernel's netem. See bench/README.md.
package main

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/bench/internal/delayenv"
)

func main() {
	code, err := run(os.Args[1:])
	if err != nil {
		fmt.Fprintln(os.Stderr, "delay:", err)
		code = 1
	}
	os.Exit(code)
}

// run returns the command's exit code.
func run(args []string) (code int, err error) {
	if len(args) < 2 {
		return 0, errors.New("usage: delay ROUND-TRIP COMMAND [ARGUMENT...], such as: delay 200us make bench")
	}
	roundTrip, err := time.ParseDuration(args[0])
	if err != nil || roundTrip < 0 || roundTrip > time.Second {
		return 0, fmt.Errorf("the round trip must be a duration of at most 1s, such as 200us, not %q", args[0])
	}
	err = inNamespace(roundTrip, func() (err error) {
		code, err = runGroup(args[1:], append(os.Environ(), delayenv.RoundTrip+"="+roundTrip.String()))
		return err
	})
	return code, err
}

// runGroup runs a command in its own process group, and forwards signals to that group. It waits
// for the whole group, because the command's children need the network to clean up.
func runGroup(command, env []string) (code int, err error) {
	if err := unix.Prctl(unix.PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0); err != nil {
		return 0, fmt.Errorf("adopting the command's children: %w", err)
	}
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, unix.SIGINT, unix.SIGTERM, unix.SIGHUP, unix.SIGQUIT)
	signal.Ignore(unix.SIGTSTP) // it would stop the packets, but not the command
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
