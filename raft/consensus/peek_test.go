package consensus

import (
	"io"
	"log/slog"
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
