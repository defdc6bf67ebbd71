package cluster_test

import (
	"bufio"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/nbd/wire"
	"github.com/gabion-storage/gabion/test/cluster"
)

// attachBackup runs `gabion backup attach` until the test ends, and returns the URI.
func attachBackup(t *testing.T, s *cluster.Server, args []string) string {
	t.Helper()
	cmd := exec.Command(s.Binary, append(args, "--server", s.MetadataAddress())...)
	cmd.Stderr, cmd.SysProcAttr = t.Output(), &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	out := testkit.Must(cmd.StdoutPipe())
	testkit.Check(t, cmd.Start())
	uri, err := bufio.NewReader(out).ReadString('\n')
	t.Cleanup(func() {
		_, socket, _ := strings.Cut(strings.TrimSpace(uri), "socket=")
		testkit.Check(t, errors.Join(cmd.Process.Signal(os.Interrupt), cmd.Wait()))
		if _, err := os.Stat(filepath.Dir(socket)); err == nil {
			t.Errorf("the command has left %s", socket)
		}
	})
	testkit.Check(t, err)
	return strings.TrimSpace(uri)
}

func TestAttachedBackupNeedsNoCluster(t *testing.T) {
	t.Parallel()
	testkit.Need(t, "nbdcopy")
	s, content := start(t, "--default-replicas", "1"), noise(1, 0, 6*mib)
	v, dir := directoryVault(t)
	cli(t, s, "volume", "import", "db", imageFile(t, content), "--size", "3GiB")
	v.create(t, s, "db")
	copy(content[mib+4096:], noise(2, 0, 8192))
	useVolume(t, s, "db", func(c *client.Client) { testkit.Must(c.WriteAt(content[mib+4096:][:8192], mib+4096)) })
	id := v.create(t, s, "db").ID
	s.Kill()

	file := filepath.Join(tempDir(t), "copy")
	if out, err := exec.CommandContext(t.Context(), "nbdcopy", attachBackup(t, s, v.command("attach", "db")), file).CombinedOutput(); err != nil {
		t.Fatalf("nbdcopy: %v: %s", err, out)
	}
	copied, got := testkit.Must(os.Open(file)), make([]byte, 7*mib)
	defer copied.Close()
	testkit.Must(copied.ReadAt(got, 0))
	sameBytes(t, "the copy", got, append(content, make([]byte, mib)...))
	if size, space := testkit.Must(copied.Stat()).Size(), used(t, filepath.Dir(file)); size != 3<<30 || space > 7*mib {
		t.Errorf("the copy has %d bytes, and takes %d", size, space)
	}

	flipByte(t, largestFile(t, dir), 0.5)
	c := testkit.Must(client.Dial(t.Context(), testkit.Must(client.ParseURI(attachBackup(t, s, v.command("attach", id)))), client.Config{}))
	defer c.Abort()
	failed := 0
	for at := int64(0); at < 6*mib; at += mib {
		if _, err := c.ReadAt(got[:mib], at); err != nil {
			failed++
		} else {
			sameBytes(t, "an intact chunk", got[:mib], content[at:][:mib])
		}
	}
	if _, err := c.WriteAt(got[:4096], 0); err == nil || failed != 1 || c.Export().Flags&wire.TransReadOnly == 0 {
		t.Errorf("%d reads have failed, and a write has returned %v", failed, err)
	}
}
