package peer

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"syscall"
	"time"

	"github.com/gabion-storage/gabion/internal/daemon"
)

// fileServer is the common part of the NBD servers that export one file per process.
type fileServer struct {
	dir, disk string
	command   func(export) *exec.Cmd
	volumes   []*fileVolume
}

// export is what one process of a fileServer has to serve.
type export struct {
	image        string
	socket, port string // the process listens on the loopback port if there is one
	pidFile      string // which the process writes once it listens
	writeThrough bool
}

func (f *fileServer) start(ctx context.Context, s Setup, program string, command func(export) *exec.Cmd) (info Info, err error) {
	if err := requirePrograms(program); err != nil {
		return info, err
	}
	f.dir, f.command = s.Dir, command
	f.disk, err = s.Disks.New(ctx)
	return Info{Version: FirstLine(program, "--version"), Replicas: 1, Durability: "durable after a flush", TLS: Off, Checksums: Off}, err
}

// Create implements Peer.
func (f *fileServer) Create(ctx context.Context, name string, size int64) (Volume, error) {
	prefix := filepath.Join(f.dir, name)
	e := export{image: filepath.Join(f.disk, name), socket: prefix + ".sock", pidFile: prefix + ".pid"}
	v := &fileVolume{export: e, command: f.command}
	if err := createSparse(v.image, size); err != nil {
		return nil, err
	}
	f.volumes = append(f.volumes, v)
	_, err := v.Route(ctx, Usual)
	return v, err
}

// Stop implements Peer.
func (f *fileServer) Stop() (err error) {
	for _, v := range f.volumes {
		err = errors.Join(err, v.stop())
	}
	return err
}

type fileVolume struct {
	export
	command func(export) *exec.Cmd
	cmd     *exec.Cmd
	target  Target
}

func (v *fileVolume) Target() Target { return v.target }

func (v *fileVolume) Delete(context.Context) error {
	return errors.Join(v.stop(), os.Remove(v.image))
}

func (v *fileVolume) WriteThrough(ctx context.Context) error {
	v.writeThrough = true
	_, err := v.Route(ctx, Usual)
	return err
}

// Route restarts the server, which listens on one kind of socket only.
func (v *fileVolume) Route(ctx context.Context, t Transport) (Target, error) {
	e, uri := v.export, "nbd+unix:///?socket="+v.socket
	switch t {
	case Relay:
		return Target{}, Unsupported("it has no relay")
	case TCP:
		port, err := freePort()
		if err != nil {
			return Target{}, err
		}
		e.port, uri = port, "nbd://127.0.0.1:"+port
	}
	if err := v.stop(); err != nil {
		return Target{}, err
	}
	cmd := v.command(e)
	cmd.Stderr = os.Stderr
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}
	if err := cmd.Start(); err != nil {
		return Target{}, err
	}
	v.cmd, v.target = cmd, NBD(uri, cmd.Process.Pid)
	return v.target, waitForFile(ctx, v.pidFile)
}

func (v *fileVolume) stop() error {
	if v.cmd == nil {
		return nil
	}
	err := terminate(v.cmd)
	v.cmd = nil
	return errors.Join(err, os.RemoveAll(v.socket), os.RemoveAll(v.pidFile))
}

// terminate sends SIGTERM until cmd exits. qemu-nbd writes its PID file before it enters its main
// loop, and forgets a signal that arrives in between.
func terminate(cmd *exec.Cmd) error {
	exited := make(chan error, 1)
	go func() { exited <- cmd.Wait() }()
	for {
		_ = cmd.Process.Signal(syscall.SIGTERM) // It fails only if the process has exited.
		select {
		case err := <-exited:
			return err
		case <-time.After(time.Second):
		}
	}
}

// freePort returns an unused loopback port, for a server that cannot choose its own.
func freePort() (string, error) {
	ports, err := daemon.FreePorts(1)
	if err != nil {
		return "", err
	}
	return strconv.Itoa(ports[0]), nil
}
