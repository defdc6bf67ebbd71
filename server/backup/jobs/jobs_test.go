package jobs

import (
	"context"
	"errors"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/targets"
	"github.com/gabion-storage/gabion/server/backup/transfer"
)

func discard(*metapb.BackupJobUpdate) error { return nil }

func fileWith(dir string) func() (targets.Set, error) {
	return func() (targets.Set, error) {
		return targets.Set{"offsite": {Target: backup.Target{URL: dir, Init: true}}}, nil
	}
}

// openIn opens or starts a repository, which no cluster records.
func openIn(t *testing.T, dir string) Target {
	return Target{Repository: testkit.Must(backup.OpenOrCreate(t.Context(), backup.Target{URL: dir})), Name: "offsite", Location: dir}
}

func TestJobsShareTheRate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, began := NewServer(Config{Rate: 2 << 20}), time.Now()
		defer s.Close(t.Context())
		var running sync.WaitGroup
		for range 2 {
			progress := (&reporter{deliver: discard, limiter: s.limiter}).progress(t.Context())
			running.Go(func() {
				for _, data := range []int64{1, 6, 4} { // the last is of another operation
					if err := progress(backup.Progress{Data: data << 20}); err != nil {
						t.Error(err)
					}
				}
			})
		}
		running.Wait()
		if took := time.Since(began); took < 9*time.Second || took > 10*time.Second {
			t.Errorf("20 MiB took %v at 2 MiB/s", took)
		}
	})
}

// refusingAPI fails the first step of opening a live restore's backup.
type refusingAPI struct {
	metapb.MetadataClient
	err   error
	calls int
}

func (a *refusingAPI) GetVolume(context.Context, *metapb.GetVolumeRequest, ...grpc.CallOption) (*metapb.GetVolumeResponse, error) {
	a.calls++
	return nil, a.err
}

func TestPiecesShareAFailedOpen(t *testing.T) {
	for cause, want := range map[error]int{block.ErrCorrupt: 2, block.ErrNotFound: 40} {
		synctest.Test(t, func(t *testing.T) {
			api := &refusingAPI{err: cause}
			b := &Backup{server: NewServer(Config{View: metadata.New().View}), lifetime: t.Context(), cluster: &Connection{Cluster: transfer.Cluster{API: api}}}
			for range 200 {
				if piece, err := b.Fetch(t.Context(), block.Range{Length: 4096}, true); !errors.Is(errors.Join(err, piece.Damage), cause) {
					t.Fatalf("got %v, %v", piece, err)
				}
				time.Sleep(100 * time.Millisecond)
			}
			if api.calls != want {
				t.Errorf("%v: %d attempts, want %d", cause, api.calls, want)
			}
		})
	}
}

func TestMuteTargetFailsWithItsName(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		r := Repositories{fileWith(dir), metadata.New().View, func(ctx context.Context, _ *metapb.RecordRepositoryRequest) (string, error) {
			<-ctx.Done()
			return "", ctx.Err()
		}, nil}
		_, err := r.Open(t.Context(), "offsite", Write)
		if !errors.Is(err, block.ErrUnavailable) || !strings.Contains(err.Error(), `target "offsite"`) || !strings.Contains(err.Error(), dir) {
			t.Error(err)
		}
	})
}

func TestWorkerRefusesAnotherRepository(t *testing.T) {
	dir := t.TempDir()
	s := NewServer(Config{Node: "n2", Targets: fileWith(dir), View: metadata.New().View})
	defer s.Close(t.Context())
	job := &metapb.BackupJob{Target: "offsite", Relayed: true, RepositoryId: "other", Kind: &metapb.BackupJob_Create_{Create: &metapb.BackupJob_Create{}}}
	started := func(*metapb.BackupJobUpdate) error { return errors.New("it has started") }
	if err := s.Serve(t.Context(), job, started); !errors.Is(err, block.ErrNotFound) || backup.IsRepository(dir) {
		t.Errorf("without a repository: %v", err)
	}
	openIn(t, dir)
	if err := s.Serve(t.Context(), job, started); !errors.Is(err, block.ErrPrecondition) {
		t.Errorf("with another repository: %v", err)
	}
}

func TestRestoresSpreadOverTheServers(t *testing.T) {
	state := metadata.New()
	apply := func(c *metapb.Command) {
		c.Level = metadata.Level
		testkit.Check(t, state.Apply(state.View().Index()+1, c).Err)
	}
	apply(&metapb.Command{Kind: &metapb.Command_InitCluster{InitCluster: &metapb.InitCluster{
		ClusterId: block.NewUUID().String(), ExtentSize: block.DefaultExtentSize, DefaultReplicas: 1,
	}}})
	for _, name := range []string{"n1", "n2"} {
		apply(&metapb.Command{Kind: &metapb.Command_PutNode{PutNode: &metapb.PutNode{
			Node:  &metapb.Node{Name: name, Rack: "r1", Process: block.NewUUID().String(), FeatureLevel: metadata.Level},
			Disks: []*metapb.Disk{{Id: block.NewUUID().String(), Capacity: 1 << 40, State: metapb.Disk_ONLINE}},
		}}})
	}
	first := map[string]bool{}
	for name := range strings.FieldsSeq("a b c d e f g h") {
		list := workers(state.View(), &metapb.BackupJob{Kind: &metapb.BackupJob_Restore_{Restore: &metapb.BackupJob_Restore{Name: name}}}, "")
		if len(list) != 2 {
			t.Fatalf("the workers are %v", list)
		}
		first[list[0].GetName()] = true
	}
	if len(first) != 2 {
		t.Errorf("all restores run on %v", first)
	}
}
