package rig

import (
	"errors"
	"os"
	"slices"
	"testing"
)

// resources owns processes, mounts and temporary directories.
type resources struct {
	undo []func()
	dirs []string
}

// resourcesOf returns resources that are released when the test ends.
func resourcesOf(t testing.TB) *resources {
	r := new(resources)
	t.Cleanup(func() {
		if err := r.release(); err != nil {
			t.Error(err)
		}
	})
	return r
}

func (r *resources) onRelease(undo func()) { r.undo = append(r.undo, undo) }

// tempDir is shorter than t.TempDir, because the path of a UNIX socket has at most 107 bytes.
func (r *resources) tempDir() (string, error) {
	dir, err := os.MkdirTemp("", "gabion-")
	if err == nil {
		r.dirs = append(r.dirs, dir)
	}
	return dir, err
}

func (r *resources) release() (err error) {
	for _, undo := range slices.Backward(r.undo) {
		undo()
	}
	for _, dir := range r.dirs {
		err = errors.Join(err, os.RemoveAll(dir))
	}
	*r = resources{}
	return err
}
