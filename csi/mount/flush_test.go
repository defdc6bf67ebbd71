package mount_test

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/csi/mount/mounttest"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// A file that was only closed survives a crash after a flush.
func TestFlushWritesOutAFileSystem(t *testing.T) {
	l := needHost(t, "xfs_io")
	for _, fs := range []mount.FS{mount.Ext4, mount.XFS} {
		t.Run(string(fs), func(t *testing.T) {
			d, point := mounttest.NewDisk(t, 512*MiB), dir(t, "flushed")
			file, system := filepath.Join(point, "closed"), mount.FileSystem{Device: d.Path, Type: fs}
			testkit.Check(t, l.Format(mount.Format{Device: d.Path, Type: fs, Blank: true}))
			testkit.Check(t, errors.Join(l.Mount(system, point), os.WriteFile(file, []byte("cached"), 0o600), l.Flush(d.Path)))
			mounttest.Sh(t, "xfs_io", "-x", "-c", "shutdown", point)
			testkit.Check(t, errors.Join(l.Unmount(point), l.Mount(system, point)))
			if got, err := os.ReadFile(file); string(got) != "cached" {
				t.Errorf("after the crash the file has %q: %v", got, err)
			}

			// A detached mount is as invisible as one in another namespace.
			held := testkit.Must(os.Open(point))
			defer held.Close()
			testkit.Check(t, unix.Unmount(point, unix.MNT_DETACH))
			refused(t, l.Flush(d.Path), block.ErrInUse, "cannot see it")
		})
	}
}

func TestFlushWritesOutARawDevice(t *testing.T) {
	l := needHost(t)
	d := mounttest.NewDisk(t, 16*MiB)
	user := testkit.Must(os.OpenFile(d.Path, os.O_WRONLY, 0))
	defer user.Close() // the last close would write the cache out
	testkit.Must(user.WriteString("cached"))
	testkit.Check(t, l.Flush(d.Path))
	if got := testkit.Must(os.ReadFile(d.File))[:6]; string(got) != "cached" {
		t.Errorf("the disk has %q", got)
	}
}

func TestFlushRefusesAStoppedFileSystem(t *testing.T) {
	l := needHost(t)
	d, point := mounttest.NewDisk(t, 64*MiB), dir(t, "stopped")
	testkit.Check(t, l.Format(mount.Format{Device: d.Path, Type: mount.Ext4, Blank: true}))
	options := testkit.Must(mount.ParseOptions(mount.Ext4, []string{"errors=remount-ro"}))
	testkit.Check(t, l.Mount(mount.FileSystem{Device: d.Path, Type: mount.Ext4, Options: options}, point))
	testkit.Check(t, os.WriteFile("/sys/fs/ext4/"+filepath.Base(d.Path)+"/trigger_fs_error", []byte("test"), 0))
	refused(t, l.Flush(d.Path), block.ErrIO, "stopped writing")
	testkit.Check(t, l.Unmount(point))
}
