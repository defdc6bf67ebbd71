package kernel

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"golang.org/x/sys/unix"
)

func queueInSysfs(t *testing.T, scheduler string) (*Linux, *sysDir) {
	l := &Linux{sys: t.TempDir()}
	d := l.device(0)
	testkit.Check(t, os.MkdirAll(filepath.Join(d.path, "queue"), 0o700))
	for name, content := range map[string]string{
		"dev": "43:0", "backend": "gabion/x", "queue/scheduler": scheduler, blockSizeAttribute: "512",
		"queue/nr_requests": "9", "queue/max_sectors_kb": "8", "queue/max_hw_sectors_kb": "32768",
	} {
		testkit.Check(t, os.WriteFile(filepath.Join(d.path, name), []byte(content+"\n"), 0o600))
	}
	return l, d
}

func TestSetQueue(t *testing.T) {
	for _, c := range []struct {
		scheduler, backend string
		set, want          Queue
		err                error
	}{
		{"[none] mq-deadline", "gabion/x", Queue{4, 64}, Queue{4, 64}, nil},
		{"[none] mq-deadline", "gabion/x", Queue{}, Queue{128, 1280}, nil},
		{"[mq-deadline] none", "gabion/x", Queue{}, Queue{256, 1280}, nil},
		{"[none]", "gabion/earlier", Queue{4, 64}, Queue{9, 8}, block.ErrNotFound},
	} {
		l, d := queueInSysfs(t, c.scheduler)
		err := l.SetQueue(0, c.backend, c.set)
		if got := (Queue{d.number("queue/nr_requests"), d.number("queue/max_sectors_kb")}); got != c.want || !errors.Is(err, c.err) {
			t.Errorf("%+v: %+v, %v", c, got, err)
		}
	}
}

func TestNodeSkipsAQueueThatIsBeingChanged(t *testing.T) {
	l, d := queueInSysfs(t, "[none]")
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

// flockWaiter returns the process that waits for a lock on f.
func flockWaiter(t *testing.T, f *os.File) int {
	var stat unix.Stat_t
	testkit.Check(t, unix.Fstat(int(f.Fd()), &stat))
	for end := time.Now().Add(time.Minute); time.Now().Before(end); time.Sleep(5 * time.Millisecond) {
		locks, _ := os.ReadFile("/proc/locks")
		for line := range strings.Lines(string(locks)) { // 1: -> FLOCK ADVISORY WRITE pid major:minor:inode 0 EOF
			if w := strings.Fields(line); len(w) > 6 && w[1] == "->" && strings.HasSuffix(w[6], fmt.Sprint(":", stat.Ino)) {
				pid, _ := strconv.Atoi(w[5])
				return pid
			}
		}
	}
	t.Fatal("no process waits for the lock")
	return 0
}

func TestQueueChangeHoldsNothingOfItsCaller(t *testing.T) {
	l, d := queueInSysfs(t, "[none]")
	volumeLock := filepath.Join(t.TempDir(), "lock")
	unlock, err := lockByte(context.Background(), volumeLock, block.VolumeID{})
	testkit.Check(t, err)
	defer unlock()
	lock, err := os.Open(filepath.Join(d.path, blockSizeAttribute))
	testkit.Check(t, err)
	defer lock.Close()
	testkit.Check(t, unix.Flock(int(lock.Fd()), unix.LOCK_SH))
	done := make(chan error, 1)
	go func() { done <- l.SetQueue(0, "gabion/x", Queue{4, 64}) }()
	pid := flockWaiter(t, lock)
	if pid <= 0 || pid == os.Getpid() {
		t.Fatalf("the change waits in process %d, which is no child", pid)
	}
	files, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", pid))
	if len(files) == 0 {
		t.Error("cannot list the child's files")
	}
	for _, file := range files {
		if target, _ := os.Readlink(file); target == volumeLock {
			t.Error("the child holds the volume's lock")
		}
	}
	testkit.Check(t, unix.Kill(pid, unix.SIGKILL))
	if err := <-done; !errors.Is(err, block.ErrUnavailable) {
		t.Errorf("after the child was killed: %v", err)
	}
}

func TestLimitDiscards(t *testing.T) {
	l, d := queueInSysfs(t, "[none]")
	for _, name := range []string{discardAttribute, "queue/discard_max_hw_bytes"} {
		testkit.Check(t, os.WriteFile(filepath.Join(d.path, name), []byte("67108864\n"), 0o600))
	}
	if !l.LacksDiscardLimit(0) {
		t.Error("the driver's maximum counts as a limit")
	}
	testkit.Check(t, l.LimitDiscards(0, "gabion/x"))
	if l.LacksDiscardLimit(0) || d.number("queue/nr_requests") != 9 {
		t.Errorf("discards of %d bytes at depth %d", d.number(discardAttribute), d.number("queue/nr_requests"))
	}
}

func TestSetTimer(t *testing.T) {
	l, d := queueInSysfs(t, "[none]")
	testkit.Check(t, os.WriteFile(filepath.Join(d.path, timerAttribute), []byte("3000\n"), 0o600))
	if err := l.SetTimer(0, "gabion/earlier"); !errors.Is(err, block.ErrNotFound) || !l.LacksTimer(0) {
		t.Errorf("the timer of another device: %v", err)
	}
	testkit.Check(t, l.SetTimer(0, "gabion/x"))
	if l.LacksTimer(0) {
		t.Errorf("the timer is %d ms", d.number(timerAttribute))
	}
}
