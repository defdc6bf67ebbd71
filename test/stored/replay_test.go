package stored

import (
	"bufio"
	"bytes"
	"errors"
	"io/fs"
	"os"
	"testing"

	"github.com/klauspost/compress/zstd"
	"google.golang.org/protobuf/encoding/protodelim"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/service"
)

// checkReplay requires that the log replays to the states that the release has saved. It returns the
// last state.
func checkReplay(t *testing.T) *metadata.View {
	machine, states := service.NewMachine(), map[uint64]*metadata.View{}
	for _, e := range Log(t) {
		_, err := machine.Apply(e.Index, e.Command)
		testkit.Check(t, err)
		states[e.Index] = machine.View()
	}
	released, err := metadata.Decode(bytes.NewReader(testkit.Must(os.ReadFile(Replayed))))
	testkit.Check(t, err)
	requireSameState(t, machine.View(), released)

	if file, err := os.ReadFile(MetadataBackup); !errors.Is(err, fs.ErrNotExist) {
		saved := decodeBackup(t, file)
		var backup bytes.Buffer // a backup omits the attachments
		testkit.Check(t, metadata.EncodeBackup(&backup, metadata.BackupHeader{}, states[saved.Index()]))
		requireSameState(t, decodeBackup(t, backup.Bytes()), saved)
	}
	return machine.View()
}

func decodeBackup(t *testing.T, file []byte) *metadata.View {
	t.Helper()
	_, state, err := metadata.DecodeBackup(file)
	testkit.Check(t, err)
	return state
}

func requireSameState(t *testing.T, replayed, released *metadata.View) {
	t.Helper()
	if got, want := replayed.StoredLevel(), released.StoredLevel(); got != want {
		t.Errorf("the log replays to level %d, but the release had %d", got, want)
	}
	got, want := recordsOf(t, replayed), recordsOf(t, released)
	for i := range min(len(got), len(want)) {
		if !proto.Equal(got[i], want[i]) {
			t.Fatalf("at index %d, the log replays to\n%v\nbut the release had\n%v", released.Index(), got[i], want[i])
		}
	}
	if len(got) != len(want) {
		t.Fatalf("at index %d, the log replays to %d records, but the release had %d", released.Index(), len(got), len(want))
	}
}

// recordsOf returns the whole of a state, except the messages of events, whose wording may change.
func recordsOf(t *testing.T, v *metadata.View) (records []*metapb.SnapshotRecord) {
	const headerSize = 16
	var snapshot bytes.Buffer
	testkit.Check(t, metadata.Encode(&snapshot, v))
	snapshot.Next(headerSize)
	z := testkit.Must(zstd.NewReader(&snapshot))
	defer z.Close()
	for r := bufio.NewReader(z); ; {
		record := new(metapb.SnapshotRecord)
		testkit.Check(t, protodelim.UnmarshalFrom(r, record))
		if record.GetTail() != nil {
			return records
		}
		if e := record.GetEvent(); e != nil {
			e.Message = ""
		}
		records = append(records, record)
	}
}
