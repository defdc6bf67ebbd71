package manual

import (
	"os"
	"path/filepath"
	"sync"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
)

// binary returns the path of the binary under test. It builds it at the first call, if necessary.
var binary func() (string, error)

func TestMain(m *testing.M) {
	dir, err := os.MkdirTemp("", "gabion-manual-")
	if err != nil {
		panic(err)
	}
	defer os.RemoveAll(dir)
	binary = sync.OnceValues(func() (string, error) {
		path, err := cluster.Binary(dir)
		if err != nil {
			return "", err
		}
		return filepath.Abs(path)
	})
	m.Run()
}

// installGabion puts the binary under test on PATH.
func installGabion(t *testing.T) {
	t.Helper()
	path, err := binary()
	testkit.Check(t, err)
	bin := t.TempDir()
	testkit.Check(t, os.Symlink(path, filepath.Join(bin, "gabion")))
	t.Setenv("PATH", bin+":"+os.Getenv("PATH"))
}
