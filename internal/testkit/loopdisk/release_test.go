package loopdisk

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/mountns"
)

func TestMain(m *testing.M) { mountns.Main(m.Run) }

func TestRemountWhileAnotherNamespaceHasTheMount(t *testing.T) {
	image, point := MountTemp(t, "xfs")
	holder := exec.Command("cat")
	holder.SysProcAttr = &syscall.SysProcAttr{Unshareflags: syscall.CLONE_NEWNS}
	input := testkit.Must(holder.StdinPipe())
	testkit.Check(t, holder.Start())
	defer func() { testkit.Check(t, errors.Join(input.Close(), holder.Wait())) }()

	testkit.Check(t, Remount(image, point, "ro", "norecovery"))
	if err := os.Mkdir(filepath.Join(point, "new"), 0o700); !errors.Is(err, syscall.EROFS) {
		t.Errorf("a write after a read-only remount returned %v", err)
	}
}
