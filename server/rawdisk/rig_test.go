package rawdisk

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/csi/mount/mounttest"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestMain(m *testing.M) { mounttest.Main(m.Run) }

// machine is a Host whose /dev holds only the test's loop devices. Links in it stand for the names
// that a kernel gives.
type machine struct {
	*Host
	t *testing.T
}

func newMachine(t *testing.T) *machine {
	t.Helper()
	mounttest.Need(t, "wipefs", "xfs_db", "xfs_io", "fstrim")
	m := &machine{New(filepath.Join(t.TempDir(), "data"), ""), t}
	m.dev = t.TempDir()
	t.Cleanup(m.reboot)
	return m
}

// plug adds a blank disk under a name.
func (m *machine) plug(name string) mounttest.Disk {
	d := mounttest.NewDisk(m.t, minSize)
	m.connect(name, d.Path)
	return d
}

func (m *machine) connect(name, device string) {
	m.rename(filepath.Base(device), device)
	m.rename(name, device)
}

func (m *machine) rename(name, device string) {
	os.Remove(m.path(name))
	testkit.Check(m.t, os.Symlink(device, m.path(name)))
}

// unplug hides a disk from searches.
func (m *machine) unplug(d mounttest.Disk) {
	testkit.Check(m.t, os.Remove(m.path(filepath.Base(d.Path))))
}

func (m *machine) path(name string) string { return filepath.Join(m.dev, name) }

// reboot unmounts everything.
func (m *machine) reboot() {
	for _, name := range entries(m.mounts) {
		if err := unix.Unmount(filepath.Join(m.mounts, name), 0); !errors.Is(err, unix.EINVAL) {
			testkit.Check(m.t, err)
		}
	}
}

func (m *machine) prepare(names ...string) []Disk {
	m.t.Helper()
	var listed []string
	for _, name := range names {
		listed = append(listed, m.path(name))
	}
	disks, err := m.Prepare(m.t.Context(), listed)
	testkit.Check(m.t, err)
	return disks
}

// add adds a device as a server that runs as root does.
func (m *machine) add(name string) (point string, err error) {
	host := *m.Host
	host.Unrestricted = true
	reply, err := NewKeeper(KeeperConfig{Host: &host}).Handle(m.t.Context(), Request{Operation: Add, Device: name})
	return reply.Path, err
}

// mountsOnly requires that a run ends with one file system, mounted from a disk.
func (m *machine) mountsOnly(d mounttest.Disk, names ...string) Disk {
	m.t.Helper()
	disks := m.prepare(names...)
	if len(disks) != 1 || disks[0].Problem != "" || disks[0].Device != filepath.Base(d.Path) {
		m.t.Fatalf("want %s mounted, got %+v", d.Path, disks)
	}
	return disks[0]
}

// refuses requires that a run ends with one problem, and nothing mounted.
func (m *machine) refuses(name, reason string) {
	m.t.Helper()
	if disks := m.prepare(name); len(disks) != 1 || disks[0].Device != "" || !strings.Contains(disks[0].Problem, reason) {
		m.t.Fatalf("want the problem %q, got %+v", reason, disks)
	}
}

// staysUnchanged compares every byte of a disk's file when the test ends.
func staysUnchanged(t *testing.T, file string) {
	before := digest(t, file)
	t.Cleanup(func() {
		if !bytes.Equal(before, digest(t, file)) {
			t.Errorf("%s was changed", file)
		}
	})
}

// digest hashes the blocks that are not zero, with their offsets.
func digest(t *testing.T, file string) []byte {
	f := testkit.Must(os.Open(file))
	defer f.Close()
	sum, got, zero := sha256.New(), make([]byte, 4096), make([]byte, 4096)
	for at := int64(0); ; at += int64(len(got)) {
		var err error
		if at, err = f.Seek(at, unix.SEEK_DATA); errors.Is(err, unix.ENXIO) {
			return sum.Sum(nil)
		}
		testkit.Check(t, err)
		_, err = io.ReadFull(f, got)
		testkit.Check(t, err)
		if !bytes.Equal(got, zero) {
			fmt.Fprintf(sum, "%d %s", at, got)
		}
	}
}

// replaceProgram puts a shell script in a program's place until restore is called. $real is the
// program.
func replaceProgram(t *testing.T, program, script string) (restore func()) {
	dir := t.TempDir()
	file := filepath.Join(dir, program)
	testkit.Check(t, os.WriteFile(file, []byte("#!/bin/sh\nreal="+find(program)+"\n"+script+"\n"), 0o700))
	t.Setenv("PATH", dir+":"+os.Getenv("PATH"))
	return func() { testkit.Check(t, os.Remove(file)) }
}
