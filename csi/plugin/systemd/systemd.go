// Package systemd asks the host's init process whether the host is shutting down. It works on the
// host, and in a privileged container that shares the host's PID namespace.
package systemd

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/godbus/dbus/v5"
)

// askTimeout allows for a manager that is busy with the jobs of a shutdown.
const askTimeout = 3 * time.Second

// Init is the directory of an init process in /proc.
type Init string

// Host is the init process of this PID namespace.
const Host Init = "/proc/1"

// Stopping reports whether a reboot, a power-off or a halt has begun. A scheduled one does not count
// yet. A host without systemd is never stopping.
func (i Init) Stopping(ctx context.Context) (bool, error) {
	stopping, err := i.stopping(ctx)
	if err != nil { // the manager may have been busy, or may just have ended
		stopping, err = i.stopping(ctx)
	}
	return stopping, err
}

func (i Init) stopping(ctx context.Context) (bool, error) {
	name, err := os.ReadFile(filepath.Join(string(i), "comm"))
	if err != nil {
		return false, err
	}
	// The manager replaces itself by systemd-shutdown after the last unit has stopped. The kernel
	// keeps 15 bytes of that name.
	if strings.HasPrefix(string(name), "systemd-shut") {
		return true, nil
	}
	state, err := read[string](ctx, i, systemState)
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	} else if err != nil {
		return false, fmt.Errorf("asking systemd for the host's state: %w", err)
	} else if state == "stopping" {
		return true, nil
	}
	delayed, _ := read[bool](ctx, i, preparingForShutdown) // a host without logind cannot delay
	return delayed, nil
}

// property names a property of a service's manager object.
type property struct {
	socket        string
	isBus         bool
	service, name string
}

var (
	// A shutdown stops the system bus, but not the manager's private socket.
	systemState = property{"run/systemd/private", false, "systemd1", "SystemState"}
	// The kubelet's graceful shutdown stops pods while it delays logind, before systemd knows.
	preparingForShutdown = property{"run/dbus/system_bus_socket", true, "login1", "PreparingForShutdown"}
)

func read[T string | bool](ctx context.Context, i Init, p property) (value T, err error) {
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	socket, err := new(net.Dialer).DialContext(ctx, "unix", filepath.Join(string(i), "root", p.socket))
	if err != nil {
		return value, err
	}
	defer socket.Close()
	conn, err := dbus.NewConn(socket, dbus.WithContext(ctx))
	if err != nil {
		return value, err
	}
	defer conn.Close()
	if err = conn.Auth([]dbus.Auth{dbus.AuthExternal(strconv.Itoa(os.Geteuid()))}); err == nil && p.isBus {
		err = conn.Hello()
	}
	if err != nil {
		return value, err
	}
	service := "org.freedesktop." + p.service
	object := conn.Object(service, dbus.ObjectPath("/org/freedesktop/"+p.service))
	call := object.GoWithContext(ctx, "org.freedesktop.DBus.Properties.Get", dbus.FlagNoAutoStart, nil, service+".Manager", p.name)
	// systemd overlooks a short message that arrives with the end of the authentication, until more follows.
	object.Go("org.freedesktop.DBus.Peer.Ping", dbus.FlagNoReplyExpected|dbus.FlagNoAutoStart, nil)
	err = (<-call.Done).Store(&value)
	return value, err
}
