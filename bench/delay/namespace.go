package main

import (
	"errors"
	"fmt"
	"os/exec"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/bench/internal/delayenv"
)

const (
	hostCount  = 3
	device     = "delay0"
	namespaces = unix.CLONE_NEWNET | unix.CLONE_NEWUTS
)

// onHosts calls f with a process of each of three new hosts. f runs on a thread of the first host, which
// its sockets and child processes inherit. Each packet between two hosts takes half the round trip.
func onHosts(roundTrip time.Duration, f func(pids []int) error) error {
	result := make(chan error)
	go func() {
		runtime.LockOSThread() // never unlocked, so that the thread ends with the goroutine
		result <- makeHosts(roundTrip, f)
	}()
	return <-result
}

func makeHosts(roundTrip time.Duration, f func(pids []int) error) error {
	pids, l := make([]int, hostCount), &line{tuns: slices.Repeat([]int{-1}, hostCount), delay: roundTrip / 2}
	for host := range slices.Backward(pids) {
		holder, err := enterHost(host)
		if err != nil {
			return errors.Join(err, l.close())
		}
		defer func() { _, _ = holder.Process.Kill(), holder.Wait() }() // it ends only by this signal
		pids[host] = holder.Process.Pid
		if l.tuns[host], err = unix.Open("/dev/net/tun", unix.O_RDWR|unix.O_NONBLOCK|unix.O_CLOEXEC, 0); err == nil {
			err = configure(l.tuns[host], host)
		}
		if err != nil {
			return errors.Join(fmt.Errorf("making the device %s with /dev/net/tun: %w", device, err), l.close())
		}
	}
	return l.during(func() error { return f(pids) })
}

// enterHost moves the calling thread to a new host, and starts a process that keeps that host alive.
func enterHost(host int) (*exec.Cmd, error) {
	if err := unix.Unshare(namespaces); err != nil {
		return nil, fmt.Errorf("creating a network namespace, which needs root: %w", err)
	}
	if err := unix.Sethostname(fmt.Append(nil, "h", host+1)); err != nil {
		return nil, fmt.Errorf("naming a host: %w", err)
	}
	holder := exec.Command("sleep", "infinity")
	holder.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true} // a terminal's interrupt must not end it
	return holder, holder.Start()
}

func configure(tun, host int) error {
	request, err := unix.NewIfreq(device)
	if err != nil {
		return err
	}
	request.SetUint16(unix.IFF_TUN | unix.IFF_NO_PI)
	if err := unix.IoctlIfreq(tun, unix.TUNSETIFF, request); err != nil {
		return err
	}
	ip := exec.Command("ip", "-batch", "-")
	ip.Stdin = strings.NewReader(fmt.Sprintf("link set lo up\nlink set %[1]s mtu 65520 txqueuelen 10000 up\naddress add %s/24 dev %[1]s\n",
		device, delayenv.Address(host)))
	if out, err := ip.CombinedOutput(); err != nil {
		return fmt.Errorf("ip: %w: %s", err, out)
	}
	return nil
}
