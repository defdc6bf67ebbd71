package vfs

import (
	"errors"
	"fmt"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/slowdisk"
)

// syncedFiles returns direct files with one block, which accept durable writes.
func syncedFiles(t *testing.T, disk *slowdisk.Disk, n int) (files []*osFile) {
	dir := testkit.Must(OS{}.OpenDir(disk.Point))
	t.Cleanup(func() { _ = dir.Close() })
	for i := range n {
		f := testkit.Must(dir.Open(fmt.Sprint(i), Create|Direct)).(*osFile)
		t.Cleanup(func() { _ = f.Close() })
		_ = testkit.Must(f.WriteAt(AlignedBuffer(DirectAlign), 0))
		f.durable.wanted.Store(true)
		testkit.Check(t, errors.Join(f.Sync(), f.Datasync()))
		files = append(files, f)
	}
	return files
}

func commitAll(t *testing.T, files []*osFile) outcome {
	done := make(outcome, len(files))
	for _, f := range files {
		if !f.PostDurable(AlignedBuffer(DirectAlign), 0, done) {
			t.Fatal("a write was declined")
		}
	}
	for _, f := range files {
		f.Submit(false)
	}
	return done
}

// The kernel must report a failed flush to every write that has shared it. The commits of a hung disk
// must not delay those of another.
func TestCommitsDependOnTheFlushOfTheirDisk(t *testing.T) {
	const volumes = 32
	bad, good := slowdisk.MountTemp(t, durableType, 320<<20), slowdisk.MountTemp(t, durableType, 320<<20)
	badFiles, goodFiles := syncedFiles(t, bad, volumes), syncedFiles(t, good, volumes)
	testkit.Check(t, bad.SetFlush(slowdisk.Flush{Hang: true}))
	failing, succeeding := commitAll(t, badFiles), commitAll(t, goodFiles)
	for range volumes {
		testkit.Check(t, <-succeeding)
	}
	if len(failing) > 0 {
		t.Error("a commit has ended before its flush")
	}
	testkit.Check(t, bad.SetFlush(slowdisk.Flush{Fail: true}))
	for range volumes {
		if err := <-failing; !errors.Is(err, block.ErrIO) {
			t.Errorf("a commit whose flush has failed: %v", err)
		}
	}
}
