// Package slowdisk models a disk whose cache flush is slow, fails or hangs. It covers a file with a
// FUSE mount that answers fsync itself, and a loop device turns each cache flush into an fsync.
// Requests that arrive during a flush wait for it. No data is ever lost. It needs root.
//
// Unlike loopdisk's paced disk, it leaves reads and writes to the kernel where FUSE passthrough is
// available, so it can carry a benchmark.
package slowdisk

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"runtime"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// Flush is how a flush behaves. The zero value succeeds at once.
type Flush struct {
	Time time.Duration
	Fail bool // with EIO
	Hang bool // until the next SetFlush without Hang, which also decides the outcome
}

// File is a covered file.
//
// Its server is a child process, which dies with this one and thereby fails the requests that wait.
// A server in this process could not answer once the process exits, and a thread that waits for the
// disk would then keep the process from ending.
type File struct {
	path   string
	server *exec.Cmd
	exited chan struct{}

	mu      sync.Mutex // pairs each setting with its acknowledgement
	control io.Writer
	acks    io.Reader
}

// Cover mounts the model on an existing regular file, which keeps its path, size and content. The
// model never syncs the file. The caller must call Close.
func Cover(path string, flush Flush) (*File, error) {
	if info, err := os.Stat(path); err != nil {
		return nil, err
	} else if !info.Mode().IsRegular() {
		return nil, fmt.Errorf("%s is not a regular file", path)
	}
	f := &File{path: path, server: exec.Command("/proc/self/exe"), exited: make(chan struct{})}
	f.server.Env, f.server.Stderr = append(os.Environ(), servedFile+"="+path), os.Stderr
	// An interrupt from the terminal must leave the disk working, so that its users can clean up.
	f.server.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}
	var inErr, outErr error
	f.control, inErr = f.server.StdinPipe()
	f.acks, outErr = f.server.StdoutPipe()
	if err := errors.Join(inErr, outErr); err != nil {
		return nil, err
	}
	started := make(chan error)
	go f.supervise(started)
	if err := <-started; err != nil {
		return nil, fmt.Errorf("starting the FUSE server of %s: %w", path, err)
	}
	if err := f.SetFlush(flush); err != nil {
		f.stop()
		return nil, err
	}
	return f, nil
}

// supervise runs the server. Pdeathsig follows the thread that started the child, so that thread
// does nothing else.
func (f *File) supervise(started chan<- error) {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	defer close(f.exited)
	err := f.server.Start()
	started <- err
	if err == nil {
		_ = f.server.Wait() // stop kills it
	}
}

// SetFlush changes the behaviour of the flushes that hang, and of all later ones.
func (f *File) SetFlush(flush Flush) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	err := binary.Write(f.control, binary.NativeEndian, flush)
	if err == nil {
		_, err = io.ReadFull(f.acks, make([]byte, 1))
	}
	if err != nil {
		return fmt.Errorf("the FUSE server of %s has ended; it needs root and /dev/fuse: %w", f.path, err)
	}
	return nil
}

// Close uncovers the file. Whatever still has it open gets errors from then on.
func (f *File) Close() error {
	err := unix.Unmount(f.path, unix.MNT_DETACH)
	f.stop()
	// The caller may have detached the file system that holds the file, and this mount with it.
	if err != nil && !errors.Is(err, unix.ENOENT) && !errors.Is(err, unix.EINVAL) {
		return fmt.Errorf("uncovering %s: %w", f.path, err)
	}
	return nil
}

func (f *File) stop() {
	_ = f.server.Process.Kill() // it may have ended already
	<-f.exited
}
