package loopdisk

import (
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
)

// Disk is an XFS file system that a test can hang, copy and revert. Its loop device is backed by a
// file in a second, private XFS file system.
type Disk struct {
	// Point is where the disk is mounted.
	Point string

	backing  string
	queue    *queue // nil unless the disk is paced
	unexport func() // ends what mountPaced started

	mu     sync.Mutex
	frozen []func() error // thaws one frozen file system each
}

// New mounts a disk of the given size on the new directory point. Its other files and directories
// are named point plus a suffix. The caller must call Close.
func New(point string, size int64) (*Disk, error) { return newDisk(point, size, nil) }

func newDisk(point string, size int64, q *queue) (*Disk, error) {
	d := &Disk{Point: point, backing: point + ".backing", queue: q, unexport: func() {}}
	// The backing file system is sparse, and has room for copies of the disk.
	err := Mount(point+".img", d.backing, "xfs", 4*size)
	if err == nil {
		err = errors.Join(format(d.image(), "xfs", size), os.Mkdir(point, 0o700))
	}
	if err == nil {
		err = d.mount()
	}
	if err != nil {
		return nil, errors.Join(err, d.Close())
	}
	return d, nil
}

func (d *Disk) image() string { return filepath.Join(d.backing, "disk.img") }

func (d *Disk) mount() error {
	if d.Paced() {
		return d.mountPaced()
	}
	return mountImage(d.image(), d.Point)
}

// Hang stops the device until Resume. The next write to the device never completes, and all later
// requests queue behind it. Data in the page cache stays readable and writable.
// A paced disk stops at its next request of any kind.
func (d *Disk) Hang() error {
	if !d.Paced() {
		return d.freeze(d.backing)
	}
	d.queue.gate.Lock()
	d.onResume(func() error { d.queue.gate.Unlock(); return nil })
	return nil
}

// Freeze blocks every change to the disk's file system until Resume. Reads continue.
func (d *Disk) Freeze() error { return d.freeze(d.Point) }

func (d *Disk) freeze(point string) error {
	thaw, err := freeze(point)
	if err == nil {
		d.onResume(thaw)
	}
	return err
}

func (d *Disk) onResume(thaw func() error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.frozen = append(d.frozen, thaw)
}

// Resume ends Hang and Freeze, if any. A process that waits for the disk cannot be killed, so call
// it before stopping the server.
func (d *Disk) Resume() error {
	d.mu.Lock()
	defer d.mu.Unlock()
	var err error
	for ; len(d.frozen) > 0; d.frozen = d.frozen[:len(d.frozen)-1] {
		err = errors.Join(err, d.frozen[len(d.frozen)-1]())
	}
	return err
}

// Snapshot saves a consistent copy of the disk under a name, as a hypervisor or LVM does. The disk
// may be in use.
func (d *Disk) Snapshot(name string) error {
	thaw, err := freeze(d.Point)
	if err != nil {
		return err
	}
	return errors.Join(run("cp", "--reflink=always", d.image(), d.saved(name)), thaw())
}

func (d *Disk) release() error {
	attached := d.image()
	if d.Paced() {
		attached = d.export()
	}
	if err := Release(attached, d.Point); err != nil {
		return err
	}
	d.unexport()
	return nil
}

// Revert mounts the content that Snapshot saved. No process may be using the disk.
func (d *Disk) Revert(name string) error {
	if err := d.release(); err != nil {
		return err
	}
	if err := run("cp", "--reflink=always", "--remove-destination", d.saved(name), d.image()); err != nil {
		return err
	}
	return d.mount()
}

func (d *Disk) saved(name string) string { return filepath.Join(d.backing, name+".snapshot") }

// Close resumes and unmounts the disk.
func (d *Disk) Close() error {
	err := d.Resume()
	if d.Paced() {
		d.SetPace(Pace{})
	}
	Unmount(d.Point)
	d.unexport()
	// The kernel releases the loop device in the background. An error means that nothing is mounted.
	_ = run("umount", "--lazy", d.backing)
	return err
}

// freeze freezes the file system that is mounted on point.
func freeze(point string) (thaw func() error, err error) {
	// fsfreeze would otherwise freeze the file system that contains the directory.
	if err := run("mountpoint", "-q", point); err != nil {
		return nil, err
	}
	return guarded(`fsfreeze -f "$0"`, `fsfreeze -u "$0"`, point)
}

// guarded makes a change with a shell command, in which $0 is the object. The shell reverts the change
// when its input closes, so also after a test that crashes or times out.
func guarded(change, revert, object string) (undo func() error, err error) {
	guard := exec.Command("sh", "-c", "trap '' INT TERM HUP; "+change+" || exit; echo; read -r _; "+revert, object)
	guard.Stderr = os.Stderr
	input, inErr := guard.StdinPipe()
	output, outErr := guard.StdoutPipe()
	if err := errors.Join(inErr, outErr); err != nil {
		return nil, err
	}
	if err := guard.Start(); err != nil {
		return nil, err
	}
	undo = func() error { return errors.Join(input.Close(), guard.Wait()) }
	if _, err := io.ReadFull(output, make([]byte, 1)); err != nil {
		return nil, fmt.Errorf("%s for %s: %w", change, object, errors.Join(err, undo()))
	}
	return undo, nil
}
