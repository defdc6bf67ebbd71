package vfs

import (
	"errors"
	"syscall"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
)

// A call that fails at the cgroup's memory limit says nothing about the disk, but a failed sync may
// have lost data.
func TestOutOfMemory(t *testing.T) {
	if err := wrap("open", "x", syscall.ENOMEM); !errors.Is(err, block.ErrUnavailable) || errors.Is(err, block.ErrIO) {
		t.Errorf("open: %v is not ErrUnavailable alone", err)
	}
	if err := wrapSync("sync", "x", syscall.ENOMEM); !errors.Is(err, block.ErrIO) || errors.Is(err, block.ErrUnavailable) {
		t.Errorf("sync: %v is not ErrIO alone", err)
	}
}
