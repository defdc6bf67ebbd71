package vfs

import (
	"testing"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestCloseUnlocksWhileAChildStarts(t *testing.T) {
	path := t.TempDir()
	for range 2 {
		d := testkit.Must(OS{}.OpenDir(path))
		testkit.Check(t, d.Lock())
		inherited := testkit.Must(unix.Dup(d.(*osDir).fd))
		t.Cleanup(func() { _ = unix.Close(inherited) })
		testkit.Check(t, d.Close())
	}
}
