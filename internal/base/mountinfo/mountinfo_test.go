package mountinfo

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestMountWithoutSourceHidesNoOther(t *testing.T) {
	path := filepath.Join(t.TempDir(), "mountinfo")
	table := "90 22 0:41 / /a rw - tmpfs  rw,size=4k\n91 22 43:0 / /b rw - ext4 /dev/nbd0 rw\n"
	testkit.Check(t, os.WriteFile(path, []byte(table), 0o600))
	mounts, err := Read(path)
	if err != nil || len(mounts) != 2 || mounts[0].Source != "none" || mounts[1].Source != "/dev/nbd0" {
		t.Fatalf("got %+v, %v", mounts, err)
	}
}
