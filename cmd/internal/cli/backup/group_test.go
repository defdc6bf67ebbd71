package backup

import (
	"context"
	"io"
	"iter"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopback"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// zeros is a snapshot of one block, whose reads return err.
type zeros struct{ err error }

func (z zeros) ReadAt(_ context.Context, p []byte, _ int64) error {
	clear(p)
	return z.err
}

func (zeros) Comparable(context.Context, string) (bool, error) { return false, nil }

func (zeros) Changes(context.Context, string, int64) iter.Seq2[backup.Change, error] {
	return func(yield func(backup.Change, error) bool) { yield(backup.Change{Length: 4096}, nil) }
}

// refusingCluster ends a restore when that has chosen its backups.
type refusingCluster struct {
	metapb.UnimplementedMetadataServer
}

func (refusingCluster) GetStatus(context.Context, *metapb.GetStatusRequest) (*metapb.GetStatusResponse, error) {
	return nil, metapb.ToStatus(block.ErrReadOnly)
}

func TestUnfinishedBackupNamesItsGroup(t *testing.T) {
	l, server := loopback.Listen(t), grpc.NewServer()
	metapb.RegisterMetadataServer(server, refusingCluster{})
	go func() { _ = server.Serve(l) }()
	defer server.Stop()
	t.Setenv("XDG_CONFIG_HOME", t.TempDir())
	t.Setenv("GABION_SERVER", l.Addr().String()) // or else the command looks for this machine's server
	dir := t.TempDir()
	repo := testkit.Must(backup.OpenOrCreate(t.Context(), backup.Target{URL: dir}))
	backUp := func(volume, schedule string, source zeros) error {
		s := backup.Snapshot{VolumeID: volume, VolumeName: volume, SnapshotID: volume, Schedule: schedule, Size: 4096, GroupID: "g", GroupName: "g", GroupSize: 2}
		_, err := repo.Create(t.Context(), s, source, backup.CreateOptions{})
		return err
	}
	if backUp("db", "policy", zeros{block.ErrUnavailable}) == nil {
		t.Fatal("the backup of an unavailable snapshot has finished")
	}
	unfinished := testkit.Must(repo.List(t.Context(), "db"))[0].ID
	expect := func(arg, want string) {
		t.Helper()
		cmd := restoreCommand(&app.App{Out: io.Discard, Err: io.Discard, Servers: l.Addr().String(), Timeout: time.Minute})
		cmd.SilenceErrors, cmd.SilenceUsage = true, true
		cmd.SetArgs([]string{unfinished, arg, "--target", dir})
		if err := cmd.ExecuteContext(t.Context()); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %q", arg, err, want)
		}
	}
	testkit.Check(t, backUp("log", "", zeros{}))
	expect("--group", "only 1 of the 2 volumes")
	testkit.Check(t, backUp("db", "", zeros{}))
	expect("--group", block.ErrReadOnly.Error())
	expect("copy", "is unfinished")
}
