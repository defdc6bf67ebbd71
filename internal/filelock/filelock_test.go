package filelock

import (
	"errors"
	"os"
	"strconv"
	"testing"
)

func TestDirNamesTheHolderUntilItCloses(t *testing.T) {
	dir := t.TempDir()
	for range 2 {
		lock, _, err := Dir(dir)
		if err != nil {
			t.Fatal(err)
		}
		if _, holder, err := Dir(dir); !errors.Is(err, ErrHeld) || holder != strconv.Itoa(os.Getpid()) {
			t.Errorf("second lock: holder %q, %v", holder, err)
		}
		lock.Close()
	}
}
