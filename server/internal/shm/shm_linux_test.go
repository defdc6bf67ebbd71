package shm

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// lab returns an empty directory of a tmpfs, and the path of a file.
func lab(t *testing.T) (dir, anchor string) {
	dir, anchor = testkit.Must(os.MkdirTemp(directory, "gabion-test")), filepath.Join(t.TempDir(), "anchor")
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	testkit.Check(t, os.WriteFile(anchor, nil, 0o600))
	return dir, anchor
}

func TestMemoryIsKeptOrDiscarded(t *testing.T) {
	dir, anchor := lab(t)
	m := testkit.Must(openIn(dir, "a", anchor))
	testkit.Must(m.Grow())
	testkit.Must(m.Grow())[7] = 1
	if _, err := openIn(dir, "a", anchor); !errors.Is(err, block.ErrInUse) {
		t.Errorf("a second open: %v", err)
	}
	m.Close(true)
	if m = testkit.Must(openIn(dir, "a", anchor)); len(m.Chunks()) != 2 || m.Chunks()[1][7] != 1 {
		t.Errorf("the memory has %d chunks, or lost their content", len(m.Chunks()))
	}
	if m.Close(false); len(testkit.Must(os.ReadDir(dir))) > 0 {
		t.Error("the file is left")
	}
}

// A process that reaches vm.max_map_count dies in the Go runtime.
func TestChunksShareMappings(t *testing.T) {
	const chunks = 8
	dir, anchor := lab(t)
	m := testkit.Must(openIn(dir, "a", anchor))
	for n := range byte(chunks) {
		testkit.Must(m.Grow())[chunkSize-1] = n
	}
	mappings := func() int { return bytes.Count(testkit.Must(os.ReadFile("/proc/self/maps")), []byte(dir)) }
	if n := mappings(); n != 1 {
		t.Errorf("%d chunks take %d mappings", chunks, n)
	}
	m.Close(true)
	m = testkit.Must(openIn(dir, "a", anchor))
	for n, chunk := range m.Chunks() {
		if len(chunk) != chunkSize || chunk[chunkSize-1] != byte(n) {
			t.Errorf("chunk %d has moved", n)
		}
	}
	if m.Close(false); mappings() > 0 {
		t.Error("a mapping is left")
	}
}

func TestOnlyAbandonedMemoryIsSwept(t *testing.T) {
	dir, anchor := lab(t)
	gone := anchor + ".gone"
	testkit.Must(openIn(dir, "anchored", anchor)).Close(true)
	testkit.Must(openIn(dir, "abandoned", gone)).Close(true)
	defer testkit.Must(openIn(dir, "open", gone)).Close(false)
	testkit.Must(openIn(dir, "next", anchor)).Close(false)
	for name, stays := range map[string]bool{"anchored": true, "open": true, "abandoned": false} {
		if _, err := os.Stat(filepath.Join(dir, prefix+name)); (err == nil) != stays {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestOnlyAPrivateFileIsUsed(t *testing.T) {
	dir, anchor := lab(t)
	readable := filepath.Join(dir, prefix+"readable")
	testkit.Check(t, errors.Join(os.WriteFile(readable, nil, 0o600), os.Chmod(readable, 0o644), os.Symlink(anchor, filepath.Join(dir, prefix+"link"))))
	for _, name := range []string{"readable", "link"} {
		if _, err := openIn(dir, name, anchor); err == nil {
			t.Errorf("%s was opened", name)
		}
	}
}
