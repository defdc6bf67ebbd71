package slowdisk

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/mountns"
)

func TestMain(m *testing.M) { mountns.Main(m.Run) }

// newCommit returns a function that overwrites and syncs a block on a new disk.
func newCommit(t *testing.T) (*Disk, func() error) {
	d := MountTemp(t, "xfs", 300<<20)
	f := testkit.Must(os.Create(filepath.Join(d.Point, "file")))
	t.Cleanup(func() { f.Close() })
	commit := func() error {
		_, err := f.WriteAt(make([]byte, 4096), 0)
		return errors.Join(err, unix.Fdatasync(int(f.Fd())))
	}
	testkit.Check(t, commit())
	return d, commit
}

func TestEachFlushTakesItsTimeAndIsCounted(t *testing.T) {
	const commits, flushTime = 5, 20 * time.Millisecond
	d, commit := newCommit(t)
	testkit.Check(t, d.SetFlush(Flush{Time: flushTime}))
	before, began := testkit.Must(d.Stat()), time.Now()
	for range commits {
		testkit.Check(t, commit())
	}
	if took, flushes := time.Since(began), testkit.Must(d.Stat()).Flushes-before.Flushes; took < commits*flushTime || flushes < commits {
		t.Errorf("%d commits took %v and %d flushes", commits, took, flushes)
	}
}

func TestHungFlushGetsTheNextOutcome(t *testing.T) {
	for _, fail := range []bool{false, true} {
		d, commit := newCommit(t)
		testkit.Check(t, d.SetFlush(Flush{Hang: true}))
		done := make(chan error, 1)
		go func() { done <- commit() }()
		select {
		case err := <-done:
			t.Fatalf("the commit ended on a hung disk: %v", err)
		case <-time.After(100 * time.Millisecond):
		}
		testkit.Check(t, d.SetFlush(Flush{Fail: fail}))
		if err := <-done; errors.Is(err, unix.EIO) != fail {
			t.Errorf("with Fail %v, the commit returned %v", fail, err)
		}
	}
}

func TestCoveredFileKeepsItsContent(t *testing.T) {
	Need(t)
	path := filepath.Join(t.TempDir(), "file")
	testkit.Check(t, os.WriteFile(path, []byte("old old"), 0o600))
	covered := testkit.Must(Cover(path, Flush{}))
	f := testkit.Must(os.OpenFile(path, os.O_RDWR, 0))
	testkit.Must(f.WriteString("new"))
	during := testkit.Must(os.ReadFile(path))
	testkit.Check(t, errors.Join(f.Close(), covered.Close()))
	if after := testkit.Must(os.ReadFile(path)); string(during) != "new old" || !bytes.Equal(during, after) {
		t.Errorf("the file had %q while it was covered, and has %q", during, after)
	}
}
