package jobs

import (
	"bytes"
	"context"
	"errors"
	"iter"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func quietServer() *Server {
	return NewServer(Config{
		Node: "n1", Targets: fileWith("/mnt/share"), View: metadata.New().View, Log: slog.New(slog.DiscardHandler),
		Leader: func() string { return "" }, Catalog: func(string) *backup.Catalog { return nil },
	})
}

// ones is a backup.Source of 4 KiB.
type ones struct{}

func (ones) ReadAt(_ context.Context, p []byte, _ int64) error {
	copy(p, bytes.Repeat([]byte{1}, len(p)))
	return nil
}

func (ones) Comparable(context.Context, string) (bool, error) { return false, nil }

func (ones) Changes(context.Context, string, int64) iter.Seq2[backup.Change, error] {
	return func(yield func(backup.Change, error) bool) { yield(backup.Change{Length: 4096}, nil) }
}

func TestDeleteByNameKeepsYoungBackups(t *testing.T) {
	s, target := quietServer(), openIn(t, t.TempDir())
	about := backup.Snapshot{ClusterID: "c", VolumeID: "v", VolumeName: "v", SnapshotID: "s", SnapshotName: "s", TakenAt: time.Now(), Size: 4096, BlockSize: 4096}
	b := testkit.Must(target.Create(t.Context(), about, ones{}, backup.CreateOptions{}))
	job := &metapb.BackupJob{Kind: &metapb.BackupJob_Delete_{Delete: &metapb.BackupJob_Delete{BackupId: b.ID}}}
	target.MinAge = time.Hour
	if err := s.execute(t.Context(), target, job, discard); !errors.Is(err, block.ErrPrecondition) {
		t.Errorf("a young backup: %v", err)
	}
	for state, refused := range map[backup.State]bool{backup.Incomplete: true, backup.Unreadable: true, backup.Unfinished: false} {
		if err := target.checkAge(backup.Backup{State: state, FinishedAt: b.FinishedAt}, AgeIn(s.View(), b.FinishedAt)); (err != nil) != refused {
			t.Errorf("%s: %v", state, err)
		}
	}
	testkit.Check(t, target.checkAge(b, AgeIn(s.View(), b.FinishedAt.Add(2*time.Hour))))
	target.MinAge = 0
	for range 2 {
		testkit.Check(t, s.execute(t.Context(), target, job, discard))
	}
}

func TestBlockedSendDoesNotDelayClose(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, began, release := quietServer(), time.Now(), make(chan struct{})
		defer close(release)
		job := &metapb.BackupJob{Target: "offsite", Kind: &metapb.BackupJob_Locate_{Locate: &metapb.BackupJob_Locate{}}}
		go func() {
			_ = s.Serve(t.Context(), job, func(*metapb.BackupJobUpdate) error { <-release; return nil })
		}()
		synctest.Wait()
		if s.Close(t.Context()); time.Since(began) != 0 {
			t.Errorf("Close took %v", time.Since(began))
		}
	})
}

func TestCloseLeavesAStuckJob(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, began := quietServer(), time.Now()
		defer testkit.Must(s.enter(pool{}))()
		if s.Close(t.Context()); time.Since(began) != closeTimeout {
			t.Errorf("Close took %v", time.Since(began))
		}
	})
}

func TestDeniedWorkerPassesTheJobOn(t *testing.T) {
	list := []*metapb.Node{{Name: "n2"}, {Name: "n1"}, {Name: "n3"}}
	for _, c := range []struct{ n2, n1, n3, want error }{
		{block.ErrPermission, block.ErrReadOnly, nil, nil},
		{block.ErrReadOnly, block.ErrPermission, block.ErrReadOnly, block.ErrPermission},
		{block.ErrNoSpace, nil, nil, block.ErrNoSpace},
	} {
		err := quietServer().offer(t.Context(), "offsite", list, discard, func(n *metapb.Node) (bool, error) {
			return true, map[string]error{"n1": c.n1, "n2": c.n2, "n3": c.n3}[n.GetName()]
		})
		if !errors.Is(err, c.want) {
			t.Errorf("%v: got %v", c, err)
		}
	}
}

func TestCancelledJobsOfTheLeaderAreFenced(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	for job, fenced := range map[*metapb.BackupJob]bool{
		{Kind: &metapb.BackupJob_Scheduled_{Scheduled: &metapb.BackupJob_Scheduled{}}}: true,
		{Kind: &metapb.BackupJob_Fill_{Fill: &metapb.BackupJob_Fill{}}}:                true,
		{Kind: &metapb.BackupJob_Create_{Create: &metapb.BackupJob_Create{}}}:          false,
	} {
		if (termOf(ctx, job).Err() != nil) != fenced {
			t.Errorf("%v: want fenced %t", job, fenced)
		}
	}
}

func TestBusyServerAnswersProbes(t *testing.T) {
	s := quietServer()
	for range callsPerPool {
		testkit.Must(s.enter(poolOf(deletion("b"))))
	}
	if _, err := s.enter(poolOf(&metapb.BackupJob{Kind: &metapb.BackupJob_Open_{Open: &metapb.BackupJob_Open{}}})); err != nil {
		t.Error(err)
	}
}

func TestListsStarveNoRestore(t *testing.T) {
	s, list := quietServer(), &metapb.BackupJob{Kind: &metapb.BackupJob_List_{List: &metapb.BackupJob_List{}}}
	for range callsPerPool {
		testkit.Must(s.enter(poolOf(list)))
	}
	if _, err := s.enter(poolOf(list)); !errors.Is(err, block.ErrUnavailable) {
		t.Errorf("one list too many: %v", err)
	}
	for _, job := range []*metapb.BackupJob{
		{Kind: &metapb.BackupJob_Locate_{Locate: &metapb.BackupJob_Locate{}}},
		{Kind: &metapb.BackupJob_Get_{Get: &metapb.BackupJob_Get{}}},
		{Kind: &metapb.BackupJob_Restore_{Restore: &metapb.BackupJob_Restore{}}},
	} {
		if _, err := s.enter(poolOf(job)); err != nil {
			t.Errorf("%v: %v", job, err)
		}
	}
}
