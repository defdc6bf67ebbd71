package consensus

import (
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	hraft "github.com/hashicorp/raft"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// Supervisors restart failed servers. A start refused because only a damaged snapshot covers
// acknowledged entries must be refused every time.
func TestDamagedSnapshotIsRefusedEachTime(t *testing.T) {
	dir := t.TempDir()
	log := slog.New(slog.DiscardHandler)
	snapshots, err := openSnapshots(filepath.Join(dir, "snapshots"), log)
	testkit.Check(t, err)
	for _, index := range []uint64{100, 200} {
		sink, err := snapshots.Create(1, index, 1, hraft.Configuration{}, 1, nil)
		if err == nil {
			_, err = sink.Write([]byte("state"))
		}
		testkit.Check(t, errors.Join(err, sink.Close()))
	}
	path := snapshots.path(snapshotID(200, 1))
	b, err := os.ReadFile(path)
	testkit.Check(t, err)
	b[len(b)-1] ^= 1
	testkit.Check(t, os.WriteFile(path, b, 0o600))
	logs, err := openLog(filepath.Join(dir, "log"), 1<<20, log)
	testkit.Check(t, err)
	defer func() { _ = logs.close() }()
	for start := range 3 {
		// Beside other servers a backup could elect a leader that lacks what was acknowledged
		// since.
		if _, err := inspect(snapshots, logs, log); !errors.Is(err, block.ErrCorrupt) || !strings.Contains(err.Error(), "only server, restore") {
			t.Fatalf("start %d: %v", start, err)
		}
	}
}

func TestSnapshotDirectoryIsNoPattern(t *testing.T) {
	for _, name := range []string{"data[1]", "data[", `data\x2d1`} {
		s, err := openSnapshots(filepath.Join(t.TempDir(), name), testLog(t))
		testkit.Check(t, err)
		testkit.Check(t, testkit.Must(s.Create(1, 10, 1, hraft.Configuration{}, 1, nil)).Close())
		if ids, err := s.ids(); len(ids) != 1 {
			t.Errorf("%s has the snapshots %v: %v", name, ids, err)
		}
		testkit.Check(t, os.WriteFile(filepath.Join(s.dir, "unfinished.tmp"), nil, 0o600))
		testkit.Must(openSnapshots(s.dir, testLog(t)))
		if left := testkit.Must(os.ReadDir(s.dir)); len(left) != 1 || filepath.Ext(left[0].Name()) != ".snap" {
			t.Errorf("after a restart, %s has %v", name, left)
		}
	}
}
