package mount_test

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/csi/mount/mounttest"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// stopped is a disk with an ext4 on it that answers no write until thaw: its
// file is in a file system that is frozen.
func stopped(t *testing.T, l *mount.Linux) (d mounttest.Disk, freeze, thaw func()) {
	t.Helper()
	lower := mounttest.NewDisk(t, 256*MiB)
	mounttest.Sh(t, "mkfs.ext4", "-q", lower.Path)
	under := dir(t, "under")
	testkit.Check(t, l.Mount(mount.FileSystem{Device: lower.Path, Type: mount.Ext4}, under))
	t.Cleanup(func() { testkit.Check(t, l.Unmount(under)) })
	d = mounttest.NewDiskIn(t, under, 64*MiB)
	testkit.Check(t, l.Format(mount.Format{Device: d.Path, Type: mount.Ext4}))
	frozen := false
	turn := func(flag string, to bool) func() {
		return func() {
			if frozen != to {
				mounttest.Sh(t, "fsfreeze", flag, under)
				frozen = to
			}
		}
	}
	freeze, thaw = turn("-f", true), turn("-u", false)
	t.Cleanup(thaw)
	return d, freeze, thaw
}

// H76: calls that block on an unresponsive device do so in a child that holds none of the plugin's
// resources, so the plugin can be killed and replaced at any time.
func TestH76NothingWaitsInThePlugin(t *testing.T) {
	l := needHost(t, "fsfreeze")
	socket, err := net.Listen("unix", filepath.Join(t.TempDir(), "socket"))
	testkit.Check(t, err)
	defer socket.Close()
	for _, c := range []struct {
		name    string
		mounted bool // before, with something to be written
		call    func(d mounttest.Disk, point string) error
	}{
		{"unmount", true, func(_ mounttest.Disk, point string) error { return l.Unmount(point) }},
		{"mount", false, func(d mounttest.Disk, point string) error {
			return l.Mount(mount.FileSystem{Device: d.Path, Type: mount.Ext4}, point)
		}},
		{"try", false, func(d mounttest.Disk, _ string) error {
			return l.Try(mount.FileSystem{Device: d.Path, Type: mount.Ext4})
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			d, freeze, thaw := stopped(t, l)
			point := dir(t, "point")
			t.Cleanup(func() { testkit.Check(t, l.Unmount(point)) })
			if c.mounted {
				testkit.Check(t, l.Mount(mount.FileSystem{Device: d.Path, Type: mount.Ext4}, point))
				testkit.Check(t, os.WriteFile(filepath.Join(point, "dirty"), make([]byte, MiB), 0o600))
			}
			freeze()
			waitsApart(t, thaw, func() error { return c.call(d, point) })
		})
	}
	t.Run("writable", func(t *testing.T) {
		d := mounttest.NewDisk(t, 64*MiB)
		mounttest.Sh(t, "mkfs.ext4", "-q", d.Path)
		point := dir(t, "point")
		testkit.Check(t, l.Mount(mount.FileSystem{Device: d.Path, Type: mount.Ext4}, point))
		t.Cleanup(func() { testkit.Check(t, l.Unmount(point)) })
		mounttest.Sh(t, "fsfreeze", "-f", point)
		waitsApart(t, func() { mounttest.Sh(t, "fsfreeze", "-u", point) }, func() error { return l.Writable(point) })
	})
}

// B046: a held device persists after a disconnect until it is released or its holder is killed.
// Tools and mounts can still claim it.
func TestB046HeldDeviceStays(t *testing.T) {
	l := needHost(t)
	for name, hold := range map[string]func(device string) (release func()){
		"let go": func(device string) func() {
			release, err := l.Hold(device)
			testkit.Check(t, err)
			return release
		},
		"killed": func(device string) func() {
			holder := exec.Command("/proc/self/exe", "-test.run=^TestHolder$")
			holder.Env = append(os.Environ(), toHold+"="+device)
			out, err := holder.StdoutPipe()
			testkit.Check(t, err)
			testkit.Check(t, holder.Start())
			_, err = out.Read(make([]byte, 1))
			testkit.Check(t, err)
			return func() { testkit.Check(t, holder.Process.Kill()); _ = holder.Wait() }
		},
	} {
		t.Run(name, func(t *testing.T) {
			file := filepath.Join(t.TempDir(), "disk")
			testkit.Check(t, os.WriteFile(file, nil, 0o600))
			testkit.Check(t, os.Truncate(file, 64*MiB))
			device := strings.TrimSpace(mounttest.Sh(t, "losetup", "--find", "--show", file))
			release := hold(device)
			testkit.Check(t, l.Format(mount.Format{Device: device, Type: mount.Ext4}))
			testkit.Check(t, l.Check(device, mount.Ext4))
			testkit.Check(t, l.Try(mount.FileSystem{Device: device, Type: mount.Ext4}))
			mounttest.Sh(t, "losetup", "--detach", device) // takes effect at the last close
			there := func() bool {
				b, err := os.ReadFile("/sys/block/" + filepath.Base(device) + "/loop/backing_file")
				return err == nil && strings.TrimSpace(string(b)) == file
			}
			if !there() {
				t.Error("it was not held")
			}
			release()
			for end := time.Now().Add(10 * time.Second); there(); time.Sleep(10 * time.Millisecond) {
				if time.Now().After(end) {
					t.Fatal("it is held still")
				}
			}
		})
	}
	_, err := l.Hold(filepath.Join(t.TempDir(), "none"))
	refused(t, err, block.ErrUnavailable, "none")
}

// toHold names a device to the process that TestB046HeldDeviceStays kills.
const toHold = "GABION_TEST_HOLD"

func TestHolder(t *testing.T) {
	device := os.Getenv(toHold)
	if device == "" {
		t.Skip("it is a process of another test")
	}
	release, err := mount.NewLinux().Hold(device)
	testkit.Check(t, err)
	defer release()
	fmt.Println("held")
	<-time.After(time.Hour) // until killed; without cgo the runtime aborts select {} as a deadlock
}

// waitsApart shows that a call waits, in another process, until release.
func waitsApart(t *testing.T, release func(), call func() error) {
	t.Helper()
	ended := make(chan error, 1)
	go func() { ended <- call() }()
	child := ""
	for end := time.Now().Add(10 * time.Second); child == "" && time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
		child = waitingChild()
	}
	time.Sleep(100 * time.Millisecond)
	if own := stuck("self"); len(own) > 0 {
		t.Errorf("threads of this process wait: %s", own)
	}
	if child == "" {
		t.Error("no child waits")
	} else {
		inheritsNothing(t, child)
	}
	select {
	case err := <-ended:
		t.Fatalf("the call ended without the device: %v", err)
	default:
	}
	release()
	testkit.Check(t, <-ended)
}

// waitingChild finds a child of this process that is in uninterruptible sleep.
func waitingChild() string {
	files, _ := filepath.Glob("/proc/self/task/*/children")
	for _, file := range files {
		b, _ := os.ReadFile(file)
		for pid := range strings.FieldsSeq(string(b)) {
			if len(stuck(pid)) > 0 {
				return pid
			}
		}
	}
	return ""
}

// stuck finds a process's threads that are in uninterruptible sleep.
func stuck(pid string) (list []string) {
	files, _ := filepath.Glob("/proc/" + pid + "/task/*/stat")
	for _, file := range files {
		b, _ := os.ReadFile(file)
		if _, rest, ok := strings.Cut(string(b), ") "); ok && strings.HasPrefix(rest, "D") {
			list = append(list, string(b))
		}
	}
	return list
}

// inheritsNothing shows that a child has a process group of its own, and none of this process's
// sockets.
func inheritsNothing(t *testing.T, pid string) {
	t.Helper()
	id, err := strconv.Atoi(pid)
	testkit.Check(t, err)
	if group, err := unix.Getpgid(id); err != nil || group == unix.Getpgrp() {
		t.Errorf("the child's group: %d, %v", group, err)
	}
	files, _ := filepath.Glob("/proc/" + pid + "/fd/*")
	for _, file := range files {
		if target, _ := os.Readlink(file); strings.HasPrefix(target, "socket:") {
			t.Errorf("the child has %s", target)
		}
	}
}
