package hostcheck

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/mountinfo"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/internal/testkit/mountns"
)

// fakeHost has one file system for each minor number of major 8.
func fakeHost(t *testing.T) Host {
	t.Helper()
	h := Host{sysfs: t.TempDir()}
	inTree := func(name string) string {
		path := filepath.Join(h.sysfs, name)
		testkit.Check(t, os.MkdirAll(filepath.Dir(path), 0o700))
		return path
	}
	var err error
	for _, name := range []string{"sda/sda1/partition", "sda/sda2/partition", "sdb/size", "sdc/size", "zram0/size", "nbd3/size"} {
		err = errors.Join(err, os.WriteFile(inTree(name), nil, 0o600))
	}
	for name, target := range map[string]string{
		"dm-0/slaves/a": "md0", "md0/slaves/a": "sdc", "md0/slaves/b": "sda/sda2", "dm-1/slaves/a": "nbd3", "cycle/slaves/a": "cycle",
		"dev/block/8:1": "sda/sda1", "dev/block/8:2": "sda/sda2", "dev/block/8:3": "sdb", "dev/block/8:4": "dm-0",
		"dev/block/8:5": "zram0", "dev/block/8:6": "dm-1", "dev/block/8:7": "cycle",
	} {
		err = errors.Join(err, os.Symlink(inTree(target), inTree(name)))
	}
	testkit.Check(t, err)
	for minor := 1; minor <= 7; minor++ {
		h.mounts = append(h.mounts, mountinfo.Mount{Major: 8, Minor: uint32(minor), Point: "/elsewhere", Type: "xfs"})
	}
	h.mounts = append(h.mounts,
		mountinfo.Mount{Major: 8, Minor: 8, Point: "/", Type: "overlay"},
		mountinfo.Mount{Major: 8, Minor: 9, Point: "/run", Type: "tmpfs"},
		mountinfo.Mount{Major: 8, Minor: 10, Point: "/fast", Type: "ext4", SuperOptions: []string{"rw", "nobarrier"}},
		mountinfo.Mount{Minor: 40, Point: "/pool", Type: "btrfs", SuperOptions: []string{"nobarrier"}},
	)
	return h
}

func TestChecks(t *testing.T) {
	disk := func(path string, minor uint32) Dir {
		return Dir{Path: path, Device: unix.Mkdev(8, minor), MountPoint: true}
	}
	data := func(minor uint32) Dir { return Dir{Path: "/data", Data: true, Device: unix.Mkdev(8, minor)} }
	h := fakeHost(t)
	for name, c := range map[string]struct {
		dirs []Dir
		want []string // "CHECK PATH"
	}{
		"separate drives":        {[]Dir{disk("/a", 1), disk("/b", 3), disk("/c", 7)}, nil},
		"data beside a disk":     {[]Dir{data(1), disk("/a", 2)}, nil},
		"two partitions":         {[]Dir{disk("/a", 1), disk("/b", 2)}, []string{"shared-device /b"}},
		"LVM over RAID":          {[]Dir{disk("/a", 1), disk("/b", 4)}, []string{"shared-device /b"}},
		"one file system":        {[]Dir{disk("/a", 1), disk("/b", 1)}, []string{"shared-file-system /b"}},
		"plain directory":        {[]Dir{data(3), {Path: "/a", Device: unix.Mkdev(8, 3)}}, []string{"mount-point /a", "shared-file-system /a"}},
		"RAM disk":               {[]Dir{disk("/a", 5)}, []string{"volatile /a"}},
		"LVM over NBD":           {[]Dir{data(6)}, []string{"nbd-device /data"}},
		"container":              {[]Dir{data(8)}, []string{"volatile /data"}},
		"tmpfs":                  {[]Dir{disk("/a", 9)}, []string{"file-system /a", "volatile /a"}},
		"no barriers":            {[]Dir{data(10)}, []string{"barriers /data"}},
		"subvolume, no barriers": {[]Dir{disk("/pool/a", 99)}, []string{"file-system /pool/a", "barriers /pool/a"}},
	} {
		var got []string
		for _, f := range h.Check(c.dirs) {
			if f.Failed() {
				got = append(got, f.Check+" "+f.Dir.Path)
			}
		}
		if !slices.Equal(got, c.want) {
			t.Errorf("%s: %s, want %s", name, strings.Join(got, ", "), strings.Join(c.want, ", "))
		}
	}
}

func TestMain(m *testing.M) { mountns.Main(m.Run) }

func TestFastCommits(t *testing.T) {
	for features, want := range map[string]bool{"-O fast_commit": true, "-O ^fast_commit": false} {
		disk := loopdisk.MountPowered(t, loopdisk.Format{Type: "ext4", Mkfs: features}, loopdisk.NoCache)
		f := testkit.Must(os.Create(filepath.Join(disk.Point, "f")))
		testkit.Check(t, errors.Join(f.Sync(), f.Close()))
		findings := Local().Check([]Dir{testkit.Must(Stat(disk.Point))})
		if got := slices.ContainsFunc(findings, func(f Finding) bool { return f.Check == Barriers && f.Failed() }); got != want {
			t.Errorf("mkfs.ext4 %s: %+v", features, findings)
		}
	}
}
