package storagenode

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestDiskTypeFromSysfs(t *testing.T) {
	root := t.TempDir()
	inTree := func(name string) string {
		path := filepath.Join(root, name)
		testkit.Check(t, os.MkdirAll(filepath.Dir(path), 0o700))
		return path
	}
	host, err := deviceOf(root)
	for name, value := range map[string]string{
		"sda/queue/rotational": "1", "sda/sda1/partition": "1", "sdb/queue/rotational": "0",
		"nvme0n1/queue/rotational": "0", "nvme0n1/nvme0n1p2/partition": "2", "nvme1n1/queue/rotational": "1",
		"dm-0/queue/rotational": "1", "md0/md0p1/partition": "1", "odd/size": "8",
		"loop0/queue/rotational": "1", "loop0/loop/backing_file": root,
		"loop1/queue/rotational": "0", "loop1/loop/backing_file": root + "/file (deleted)",
	} {
		err = errors.Join(err, os.WriteFile(inTree(name), []byte(value+"\n"), 0o600))
	}
	for name, target := range map[string]string{
		"dm-0/slaves/a": "nvme0n1/nvme0n1p2", "md0/slaves/a": "dm-0", "md0/slaves/b": "sdb",
		"md1/slaves/a": "sda/sda1", "md1/slaves/b": "sdb", "md2/slaves/a": "odd", "md2/slaves/b": "sdb", "cycle/slaves/a": "cycle",
		fmt.Sprintf("dev/block/%d:%d", unix.Major(host), unix.Minor(host)): "nvme0n1",
	} {
		err = errors.Join(err, os.Symlink(inTree(target), inTree(name)))
	}
	testkit.Check(t, err)
	for device, want := range map[string]string{
		"sda": "hdd", "sda/sda1": "hdd", "sdb": "ssd", "nvme0n1/nvme0n1p2": "nvme", "nvme1n1": "hdd",
		"dm-0": "nvme", "md0/md0p1": "ssd", "md1": "hdd", "md2": "", "loop0": "nvme", "loop1": "ssd", "cycle": "", "absent": "",
	} {
		if got := sysfs(root).typeAt(inTree(device), maxStacking); got != want {
			t.Errorf("%s has type %q, want %q", device, got, want)
		}
	}
}
