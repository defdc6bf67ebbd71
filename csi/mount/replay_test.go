package mount

import (
	"bytes"
	"errors"
	"os"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/csi/mount/mounttest"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// The store of a replay layer holds decrypted blocks, so it is on ramfs, which is never swapped.
func TestStoreIsOnRamfs(t *testing.T) {
	mounttest.Need(t)
	check := func(err error) {
		t.Helper()
		testkit.Check(t, err)
	}
	memory, err := openMemory("file")
	check(err)
	defer unix.Close(memory)
	var fs unix.Statfs_t
	check(unix.Fstatfs(memory, &fs))
	if uint32(fs.Type) != unix.RAMFS_MAGIC {
		t.Errorf("the file system's type is %#x", fs.Type)
	}

	origin, err := NewLinux().Inspect(mounttest.NewDisk(t, 1<<20).Path)
	check(err)
	fd, path, err := openStore(view{Of: origin.Number})
	check(err)
	store := os.NewFile(uintptr(fd), path)
	defer func() { check(store.Close()) }()
	want, got := bytes.Repeat([]byte("data"), 1024), make([]byte, 4096)
	_, err = store.WriteAt(want, layerLimit-4096)
	check(errors.Join(err, store.Sync(), unix.IoctlSetInt(fd, unix.BLKFLSBUF, 0))) // drops the loop device's cache
	if _, err := store.ReadAt(got, layerLimit-4096); err != nil || !bytes.Equal(got, want) {
		t.Errorf("read %.8q, %v", got, err)
	}
}

// A caller of Mount need not name a volume.
func TestLayerWithoutVolume(t *testing.T) {
	want := view{Of: Number{Major: 43, Minor: 1}}
	if got, ok := parseName(layerPrefix, want.named(layerPrefix)); !ok || got != want {
		t.Errorf("%s: %+v, %t", want.named(layerPrefix), got, ok)
	}
}
