package stored

import (
	"errors"
	"io"
	"log/slog"
	"os/exec"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/consensus"
)

// Entry is one command of a Raft log.
type Entry struct {
	Index   uint64
	Command []byte
}

// recorder is a state machine that only lists the commands of a log without a snapshot.
type recorder struct {
	consensus.Machine // for Snapshot, which a replay never calls
	entries           []Entry
}

// Apply implements consensus.Machine.
func (r *recorder) Apply(index uint64, command []byte) (any, error) {
	r.entries = append(r.entries, Entry{index, command})
	return nil, nil
}

// Restore implements consensus.Machine.
func (r *recorder) Restore(io.Reader) error {
	return errors.New("the log has a snapshot, so its older commands are not replayed")
}

// Log returns all commands in RaftDir. It reads a copy, because opening a log repairs it.
func Log(t *testing.T) []Entry {
	t.Helper()
	dir := t.TempDir()
	if out, err := exec.Command("cp", "--archive", RaftDir+"/.", dir).CombinedOutput(); err != nil {
		t.Fatalf("copying the log: %v: %s", err, out)
	}
	var r recorder
	_, err := consensus.Replay(dir, &r, slog.New(slog.DiscardHandler))
	testkit.Check(t, err)
	return r.entries
}
