package atomicfile

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
)

func expect(t *testing.T, path, content string, mode fs.FileMode, entries int) {
	t.Helper()
	got, err := os.ReadFile(path)
	testkit.Check(t, err)
	info, _ := os.Stat(path)
	list, _ := os.ReadDir(filepath.Dir(path))
	if string(got) != content || info.Mode() != mode || len(list) != entries {
		t.Errorf("%q with mode %v among %v, want %q with mode %v among %d", got, info.Mode(), list, content, mode, entries)
	}
}

func TestWriteKeepsGroupAccess(t *testing.T) {
	path := filepath.Join(t.TempDir(), "file")
	testkit.Check(t, Write(path, []byte("old")))
	expect(t, path, "old", 0o600, 1)
	testkit.Check(t, errors.Join(os.Chmod(path, 0o644), Write(path, []byte("new"))))
	expect(t, path, "new", 0o640, 1)
}

func TestFailedWriteLeavesNothing(t *testing.T) {
	dir := t.TempDir()
	testkit.Check(t, os.Mkdir(filepath.Join(dir, "taken"), 0o700))
	err := Write(filepath.Join(dir, "taken"), nil)
	if list, _ := os.ReadDir(dir); err == nil || len(list) != 1 {
		t.Errorf("replacing a directory: %v, and %v is left", err, list)
	}
}

func TestRenameNewReplacesNothing(t *testing.T) {
	t.Chdir(t.TempDir())
	testkit.Check(t, errors.Join(Write("a", []byte("a")), Write("b", []byte("b")), RenameNew("a", "c")))
	if err := RenameNew("b", "c"); !errors.Is(err, fs.ErrExist) {
		t.Errorf("got %v, want ErrExist", err)
	}
	expect(t, "c", "a", 0o600, 2)
}

func TestLeftoversOfACrashAreRemoved(t *testing.T) {
	t.Chdir(t.TempDir())
	abandoned, concurrent, foreign := temporaryPrefix("a")+"1", temporaryPrefix("a")+"2", ".a.1"
	old := time.Now().Add(-2 * abandonedAfter)
	err := errors.Join(
		os.WriteFile(abandoned, nil, 0o600), os.WriteFile(concurrent, nil, 0o600), os.WriteFile(foreign, nil, 0o600),
		os.Chtimes(abandoned, old, old), os.Chtimes(foreign, old, old), Write("a", []byte("a")))
	testkit.Check(t, err)
	expect(t, concurrent, "", 0o600, 3)
	testkit.Check(t, Remove("a"))
	expect(t, foreign, "", 0o600, 1)
}
