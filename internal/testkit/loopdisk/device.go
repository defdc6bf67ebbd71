package loopdisk

import (
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// device is a block device that is attached to an image.
type device struct {
	path   string
	detach func() error
}

// attachLoop attaches a loop device. The kernel defers its detach until the last user has closed it.
func attachLoop(file string, options ...string) (device, error) {
	out, err := exec.Command("losetup", slices.Concat([]string{"--find", "--show"}, options, []string{file})...).Output()
	if err != nil {
		return device{}, fmt.Errorf("attaching a loop device to %s: %w", file, err)
	}
	path := strings.TrimSpace(string(out))
	return device{path, func() error { return run("losetup", "--detach", path) }}, nil
}

// WriteThrough tells the kernel that a loop device has no volatile cache. The setting would outlive
// the attachment, and keep flushes from the device's next user, so the guard holds the device open.
func WriteThrough(loop string) (restore func() error, err error) {
	const setting = ` >"/sys/block/${0##*/}/queue/write_cache"`
	return guarded(`exec 3<"$0"; echo write through`+setting, `echo write back`+setting, loop)
}

// start serves an image until the socket that it returns is closed.
func (q *queue) start(path string) (*os.File, error) {
	image, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		return nil, err
	}
	pair, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, errors.Join(err, image.Close())
	}
	go func() {
		conn := os.NewFile(uintptr(pair[0]), "queue")
		defer conn.Close()
		defer image.Close()
		_ = q.serve(conn, image) // the file system reports an early end as I/O errors
	}()
	return os.NewFile(uintptr(pair[1]), "client"), nil
}

// export serves an image as a file, which is alone in its directory. nbdfuse dies with the test,
// which fails the requests that wait, so a test that crashes leaves no process blocked.
func (q *queue) export(image, file string) (unexport func(), err error) {
	dir := filepath.Dir(file)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	client, err := q.start(image)
	if err != nil {
		return nil, err
	}
	fuse := exec.Command("nbdfuse", "--connections", "1", file, "--fd", "3")
	fuse.ExtraFiles, fuse.SysProcAttr = []*os.File{client}, &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}
	if err := errors.Join(fuse.Start(), client.Close()); err != nil {
		return nil, err
	}
	unexport = func() {
		_ = run("umount", "--lazy", dir) // fails if nbdfuse has not mounted it
		_ = fuse.Process.Kill()
		_ = fuse.Wait()
	}
	if err := await(func() error { _, err := os.Stat(file); return err }); err != nil {
		unexport()
		return nil, fmt.Errorf("waiting for nbdfuse: %w", err)
	}
	return unexport, nil
}

func await(try func() error) error {
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(10 * time.Millisecond) {
		if err := try(); err == nil || time.Now().After(deadline) {
			return err
		}
	}
}

// The ioctls of the kernel's NBD driver (linux/nbd.h).
const (
	nbdSetSock, nbdSetBlockSize, nbdSetSize = 0xab00, 0xab01, 0xab02
	nbdDoIt, nbdDisconnect, nbdSetFlags     = 0xab03, 0xab08, 0xab0a
)

// connect serves an image as the given NBD device, which unlike a loop device has FUA.
func (q *queue) connect(image string, size int64, path string) (device, error) {
	client, err := q.start(image)
	if err != nil {
		return device{}, err
	}
	defer client.Close()
	if _, err := io.ReadFull(client, make([]byte, nbdGreetingSize)); err != nil {
		return device{}, err
	}
	fd, err := unix.Open(path, unix.O_RDWR|unix.O_CLOEXEC, 0)
	if err != nil {
		return device{}, fmt.Errorf("opening %s: %w", path, err)
	}
	const sector = 512 // what mkfs assumes for an image
	if err := errors.Join(unix.IoctlSetInt(fd, nbdSetSock, int(client.Fd())), unix.IoctlSetInt(fd, nbdSetBlockSize, sector),
		unix.IoctlSetInt(fd, nbdSetSize, int(size)), unix.IoctlSetInt(fd, nbdSetFlags, nbdFlags|nbdFlagFUA)); err != nil {
		return device{}, fmt.Errorf("configuring %s: %w", path, errors.Join(err, unix.Close(fd)))
	}
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		runtime.LockOSThread() // the thread ends with the goroutine, and its signal mask with it
		var all unix.Sigset_t
		for i := range all.Val {
			all.Val[i] = ^all.Val[i]
		}
		_ = unix.PthreadSigmask(unix.SIG_BLOCK, &all, nil) // a signal would disconnect the device
		_ = unix.IoctlSetInt(fd, nbdDoIt, 0)               // returns when the connection ends
	}()
	d := device{path, func() error {
		err := unix.IoctlSetInt(fd, nbdDisconnect, 0)
		<-ended
		return errors.Join(err, unix.Close(fd))
	}}
	if err := await(func() error {
		fua, err := os.ReadFile(filepath.Join("/sys/block", filepath.Base(path), "queue/fua"))
		if n, _ := unix.Seek(fd, 0, io.SeekEnd); err != nil || n == size && string(fua) == "1\n" {
			return err
		}
		return errors.New("the device has not started with FUA")
	}); err != nil {
		return device{}, fmt.Errorf("waiting for %s: %w", path, errors.Join(err, d.detach()))
	}
	return d, nil
}
