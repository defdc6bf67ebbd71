package consensus

import (
	"bytes"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"testing"

	hraft "github.com/hashicorp/raft"

	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestPeekReadsTheSnapshotAndLaterCommands(t *testing.T) {
	dir, quiet := t.TempDir(), slog.New(slog.DiscardHandler)
	peek := func() (read []string) {
		Peek(dir, func(r io.Reader) { read = append(read, string(testkit.Must(io.ReadAll(r)))) },
			func(command []byte) { read = append(read, string(command)) })
		return read
	}
	if read := peek(); read != nil {
		t.Errorf("a blank directory has %q", read)
	}

	logs := testkit.Must(openLog(filepath.Join(dir, "log"), 1<<20, quiet))
	for index := uint64(1); index <= 4; index++ {
		testkit.Check(t, logs.StoreLog(&hraft.Log{Index: index, Term: 1, Data: wrap(strconv.AppendUint(nil, index, 10))}))
	}
	testkit.Check(t, logs.StoreLog(&hraft.Log{Index: 5, Term: 1, Type: hraft.LogNoop}))
	testkit.Check(t, logs.close())
	if read := peek(); !slices.Equal(read, []string{"1", "2", "3", "4"}) {
		t.Errorf("without a snapshot: %q", read)
	}

	sink := testkit.Must(testkit.Must(openSnapshots(filepath.Join(dir, "snapshots"), quiet)).Create(1, 2, 1, hraft.Configuration{}, 0, nil))
	testkit.Must(sink.Write([]byte("state")))
	testkit.Check(t, sink.Close())
	if read := peek(); !slices.Equal(read, []string{"state", "3", "4"}) {
		t.Errorf("with a snapshot: %q", read)
	}
}

func TestPeekSurvivesADamagedEntry(t *testing.T) {
	dir := t.TempDir()
	logs := testkit.Must(openLog(filepath.Join(dir, "log"), 1<<20, slog.New(slog.DiscardHandler)))
	entry := &hraft.Log{Index: 1, Term: 1, Data: wrap([]byte("a command of some length"))}
	testkit.Check(t, logs.StoreLog(entry))
	testkit.Check(t, logs.close())
	segment := testkit.Must(filepath.Glob(filepath.Join(dir, "log", "*.wal")))[0]
	content := testkit.Must(os.ReadFile(segment))
	const beforeData = 4 // one byte each for the index, term, type and length
	copy(content[bytes.Index(content, entry.Data)-beforeData:], bytes.Repeat([]byte{0xff}, 16))
	testkit.Check(t, os.WriteFile(segment, content, 0o600))
	Peek(dir, func(io.Reader) {}, func(command []byte) { t.Errorf("it read %q", command) })
}
