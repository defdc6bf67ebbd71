package cluster_test

import (
	"path/filepath"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestRescueDoubtsAnUnreplayedLog(t *testing.T) {
	t.Parallel()
	s, file := reflinkServer(t, 512*mib), filepath.Join(tempDir(t), "db.raw")
	cli(t, s, "volume", "import", "db", imageFile(t, noise(1, 0, mib)), "--block-size", "512")
	bytesOf(t, s, "db") // so that the disks show that the import finished
	testkit.Check(t, s.Stop())
	disk := s.Disks[0]
	remount(t, disk, "ro", "norecovery")
	failsSaying(t, s, "is mounted with norecovery", "rescue", "assemble", "db", file, disk)
	if out := cli(t, s, "rescue", "list", disk); !strings.Contains(out, "1MiB unproven") {
		t.Errorf("the list is %s", out)
	}
	remount(t, disk, "ro")
	if out := cli(t, s, "rescue", "assemble", "db", file+"2", disk); !strings.Contains(out, "--block-size 512") {
		t.Errorf("the rescue printed %s", out)
	}
}
