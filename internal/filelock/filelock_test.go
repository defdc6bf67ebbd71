package filelock

import (
	"errors"
	"os"
	"path/filepath"
	"strconv"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestDirNamesTheHolderUntilItCloses(t *testing.T) {
	dir := t.TempDir()
	for range 2 {
		lock, _, err := Dir(dir)
		testkit.Check(t, err)
		if _, holder, err := Dir(dir); !errors.Is(err, ErrHeld) || holder != strconv.Itoa(os.Getpid()) {
			t.Errorf("second lock: holder %q, %v", holder, err)
		}
		lock.Close()
	}
}

func TestPartialHasOneWriter(t *testing.T) {
	path := filepath.Join(t.TempDir(), "image.partial")
	first, err := Partial(path)
	testkit.Check(t, err)
	defer first.Close()
	if _, err := Partial(path); !errors.Is(err, ErrHeld) {
		t.Errorf("second writer: %v", err)
	}
	testkit.Check(t, errors.Join(os.Rename(path, path+".whole"), os.WriteFile(path, nil, 0o600)))
	if hasItsName(first) {
		t.Error("a renamed file passes for the one that has its name now")
	}
}
