package kernel

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"golang.org/x/sys/unix"
)

func queueInSysfs(t *testing.T) (*Linux, *sysDir) {
	l := &Linux{sys: t.TempDir()}
	d := l.device(0)
	testkit.Check(t, os.MkdirAll(filepath.Join(d.path, "queue"), 0o700))
	for name, content := range map[string]string{
		"dev": "43:0", "backend": "gabion/x", blockSizeAttribute: "512",
	} {
		testkit.Check(t, os.WriteFile(filepath.Join(d.path, name), []byte(content+"\n"), 0o600))
	}
	return l, d
}

func TestNodeSkipsAQueueThatIsBeingChanged(t *testing.T) {
	l, d := queueInSysfs(t)
	lock, err := os.Open(filepath.Join(d.path, blockSizeAttribute))
	testkit.Check(t, err)
	defer lock.Close()
	for how, want := range map[int]int64{unix.LOCK_EX: 0, unix.LOCK_UN: 512} {
		testkit.Check(t, unix.Flock(int(lock.Fd()), how))
		if n, err := l.Node(0); err != nil || n.BlockSize != want {
			t.Errorf("block size %d, want %d: %v", n.BlockSize, want, err)
		}
	}
}

func TestSetTimer(t *testing.T) {
	l, d := queueInSysfs(t)
	testkit.Check(t, os.WriteFile(filepath.Join(d.path, timerAttribute), []byte("3000\n"), 0o600))
	if err := l.SetTimer(0, "gabion/earlier"); !errors.Is(err, block.ErrNotFound) || !l.LacksTimer(0) {
		t.Errorf("the timer of another device: %v", err)
	}
	testkit.Check(t, l.SetTimer(0, "gabion/x"))
	if l.LacksTimer(0) {
		t.Errorf("the timer is %d ms", d.number(timerAttribute))
	}
}
