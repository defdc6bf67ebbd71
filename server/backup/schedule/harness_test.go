package schedule

import (
	"context"
	"iter"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/backup/succession"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metadata/metadatatest"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
	"github.com/gabion-storage/gabion/server/backup/targets"
)

// world runs a runner on the real state machine and a real repository, with a fake clock. Its
// volumes have no primary, so their snapshots are ready at once.
type world struct {
	testing.TB
	runner  *runner
	targets targets.Set
	// intercept runs at the start of each backup and restore, which fails with its error.
	intercept func(context.Context, *metapb.Volume) error
	unchecked bool   // skip the invariants
	level     uint32 // of the servers
	elsewhere string // the repository that another server finds
	down      string // the id of an unavailable volume

	mu    sync.Mutex
	state *metadata.State
	now   time.Time
}

func newWorld(t testing.TB) *world { return newWorldAt(t, metadata.Level) }

// newKeepingWorld is in an upgrade, so each backup keeps its snapshot until the next.
func newKeepingWorld(t testing.TB) *world { return newWorldAt(t, metadata.BaselineLevel-1) }

func newWorldAt(t testing.TB, level uint32) *world {
	// The repository stamps backups with the real time, which the fake clock must not be behind.
	w := &world{TB: t, level: level, state: metadata.New(), now: time.Now().Add(24 * time.Hour).Truncate(24 * time.Hour)}
	w.targets = targets.Set{"default": w.newTarget()}
	w.must(&metapb.Command{Kind: &metapb.Command_InitCluster{InitCluster: &metapb.InitCluster{
		ClusterId: block.NewUUID().String(), ExtentSize: block.DefaultExtentSize, DefaultReplicas: 1,
	}}})
	w.putNode("n1", &metapb.Disk{Id: block.NewUUID().String(), Capacity: 1 << 48, State: metapb.Disk_ONLINE, Reflink: true})
	w.newLeader()
	return w
}

func (w *world) putNode(name string, disks ...*metapb.Disk) {
	node := &metapb.Node{Name: name, Rack: "r1", Process: block.NewUUID().String(), FeatureLevel: w.level}
	w.must(&metapb.Command{Kind: &metapb.Command_PutNode{PutNode: &metapb.PutNode{Node: node, Disks: disks}}})
}

func (w *world) newTarget() targets.Target {
	return targets.Target{Target: backup.Target{URL: w.TempDir(), Init: true}}
}

func (w *world) newLeader() {
	w.runner = newRunner(Config{
		Repositories: jobs.Repositories{Targets: func() (targets.Set, error) { return w.targets, nil }, View: w.state.View, Record: w.recordRepository, Elsewhere: w.findElsewhere},
		Metadata:     w, Transfers: w, Clock: w.clock, Log: slog.New(slog.DiscardHandler),
	})
}

// recordRepository does what the service does.
func (w *world) recordRepository(_ context.Context, in *metapb.RecordRepositoryRequest) (known string, err error) {
	if in.GetRepositoryId() != "" && w.state.View().Level() >= metadata.RepositoryLevel {
		_, err = w.apply(&metapb.Command{Kind: &metapb.Command_RecordRepository{RecordRepository: in}})
	}
	return w.state.View().Repository(in.GetTarget()), err
}

func (w *world) clock() time.Time {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.now
}

func (w *world) skip(d time.Duration) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.now = w.now.Add(d)
}

// pass advances the clock, and lets the runner do all that is due.
func (w *world) pass(d time.Duration) {
	w.skip(d)
	for range 3 { // plan, run, sweep
		w.runner.round(w.Context())
		w.runner.wait()
	}
}

func (w *world) apply(c *metapb.Command) (*metapb.Volume, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	before := w.state.View()
	c.Level, c.Time = w.level, w.now.UnixNano()
	r := w.state.Apply(before.Index()+1, c)
	if !w.unchecked {
		for _, err := range []error{metadata.Check(w.state.View()), metadatatest.CheckTransition(before, w.state.View())} {
			if err != nil {
				w.Errorf("after %v: %v", c, err)
			}
		}
	}
	vol, _ := r.Value.(*metapb.Volume)
	return vol, r.Err
}

func (w *world) must(c *metapb.Command) *metapb.Volume {
	w.Helper()
	vol, err := w.apply(c)
	w.check(err)
	return vol
}

func (w *world) check(err error) {
	w.Helper()
	if err != nil {
		w.Fatal(err)
	}
}

func (w *world) add(c *metapb.CreateVolume) *metapb.Volume {
	w.Helper()
	c.Id, c.Size, c.Policy = block.NewUUID().String(), 1<<20, c.Policy.WithDefaults(w.state.View().Cluster())
	return w.must(&metapb.Command{Kind: &metapb.Command_CreateVolume{CreateVolume: c}})
}

// create creates a volume, and lets the runner plan its schedules.
func (w *world) create(name string, p *metapb.Policy) *metapb.Volume {
	w.Helper()
	vol := w.add(&metapb.CreateVolume{Name: name, Policy: p})
	w.pass(0)
	return vol
}

func (w *world) set(vol *metapb.Volume, changes *metapb.Policy) {
	w.Helper()
	w.must(&metapb.Command{Kind: &metapb.Command_SetPolicy{SetPolicy: &metapb.SetPolicy{VolumeId: vol.GetId(), Changes: changes}}})
}

func (w *world) delete(id string) {
	w.Helper()
	w.must(&metapb.Command{Kind: &metapb.Command_DeleteVolume{DeleteVolume: &metapb.DeleteVolume{Id: id}}})
}

func (w *world) attach(vol *metapb.Volume, node string) (*metapb.Attachment, error) {
	a := &metapb.Attachment{Id: block.NewUUID().String(), VolumeId: vol.GetId(), Node: node, ReadOnly: true, Token: make([]byte, 32)}
	_, err := w.apply(&metapb.Command{Kind: &metapb.Command_AttachVolume{AttachVolume: &metapb.AttachVolume{Attachment: a}}})
	return a, err
}

func (w *world) stateOf(vol *metapb.Volume, kind metapb.ScheduleKind) *metapb.ScheduleState {
	return jobs.VolumeOf(w.state.View(), vol.GetId()).GetSchedules().Of(kind)
}

// snapshots returns all snapshots, by name.
func (w *world) snapshots() []*metapb.Volume {
	return w.state.View().Select(metadata.Position{}, 0, (*metapb.Volume).GetSnapshot)
}

// wantSnapshots compares the times of day at which the existing snapshots were taken.
func (w *world) wantSnapshots(want ...string) {
	w.Helper()
	var got []string
	for _, s := range w.snapshots() {
		got = append(got, time.Unix(0, s.GetCreatedAt()).UTC().Format("15:04"))
	}
	if !slices.Equal(got, want) {
		w.Fatalf("the snapshots are of %v, want %v", got, want)
	}
}

func (w *world) wantBackups(target string, want ...string) {
	w.Helper()
	repository, err := backup.OpenOrCreate(w.Context(), w.targets[target].Target)
	w.check(err)
	list, err := repository.List(w.Context(), "")
	w.check(err)
	var got []string
	for _, b := range list {
		got = append(got, b.TakenAt.UTC().Format("15:04"))
	}
	if !slices.Equal(got, want) {
		w.Fatalf("the backups are of %v, want %v", got, want)
	}
}

func (w *world) wantEvents(kind string, want int, words ...string) {
	w.Helper()
	events, _ := w.state.View().Events(0)
	events = slices.DeleteFunc(slices.Clone(events), func(e *metapb.Event) bool { return e.GetType() != kind })
	if len(events) != want || slices.ContainsFunc(words, func(word string) bool { return !strings.Contains(events[0].GetMessage(), word) }) {
		w.Fatalf("want %d %s events with %q, got %v", want, kind, words, events)
	}
}

func (w *world) CommitSchedule(ctx context.Context, c *metapb.ScheduleCommand) (*metapb.Volume, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	return w.apply(&metapb.Command{Kind: &metapb.Command_Schedule{Schedule: c}})
}

func (w *world) AwaitSnapshot(_ context.Context, id string) (*metapb.Volume, error) {
	if s := jobs.VolumeOf(w.state.View(), id); s != nil {
		return s, nil
	}
	return nil, block.ErrNotFound
}

func (w *world) BackUp(ctx context.Context, to jobs.Target, s *metapb.Volume, label string, progress func()) (backup.Backup, error) {
	if w.intercept != nil {
		if err := w.intercept(ctx, s); err != nil {
			return backup.Backup{}, err
		}
	}
	source := jobs.VolumeOf(w.state.View(), s.GetSource().GetVolumeId())
	return to.Create(ctx, backup.Snapshot{
		ClaimNamespace: source.GetClaim().GetNamespace(), ClaimName: source.GetClaim().GetName(), Origin: succession.Origin{CreatedAt: time.Unix(0, source.GetCreatedAt())},
		Place:     succession.Place{Position: succession.Position{Epoch: s.GetCreated().GetEpoch(), Index: s.GetCreated().GetIndex()}},
		ClusterID: w.state.View().Cluster().GetClusterId(), VolumeID: s.GetSource().GetVolumeId(), VolumeName: s.GetSource().GetVolumeName(),
		SnapshotID: s.GetId(), TakenAt: time.Unix(0, s.GetCreatedAt()), Size: s.GetSize(), BlockSize: 4096, Schedule: label,
		GroupID: s.GetSource().GetGroup().GetId(), GroupName: s.GetSource().GetGroup().GetName(), GroupSize: int(s.GetSource().GetGroup().GetSize()),
		GroupOmitted: len(s.GetSource().GetGroup().GetOmitted()),
	}, oneBlock{}, backup.CreateOptions{Progress: func(backup.Progress) error { progress(); return nil }})
}

func (w *world) Fail(_ context.Context, vol *metapb.Volume, cause error) error {
	return w.failLoad(vol.GetId(), metadata.FailureText(cause.Error()), false)
}

func (w *world) failLoad(id, failure string, permanent bool) error {
	loader := block.NewUUID().String()
	for _, step := range []*metapb.UpdateLoadRequest{
		{Step: metapb.UpdateLoadRequest_BEGIN, Replaces: jobs.VolumeOf(w.state.View(), id).GetLoad().GetLoader()},
		{Step: metapb.UpdateLoadRequest_FAIL, Failure: failure, Permanent: permanent},
	} {
		step.VolumeId, step.Loader = id, loader
		if _, err := w.apply(&metapb.Command{Kind: &metapb.Command_UpdateLoad{UpdateLoad: step}}); err != nil {
			return err
		}
	}
	return nil
}

func (w *world) Detach(_ context.Context, a *metapb.Attachment) error {
	_, err := w.apply(&metapb.Command{Kind: &metapb.Command_DetachVolume{DetachVolume: &metapb.DetachVolume{VolumeId: a.GetVolumeId(), AttachmentId: a.GetId()}}})
	return err
}

// oneBlock is a snapshot with one block of data. It is comparable with no other, so its backup shares
// no object.
type oneBlock struct{}

func (oneBlock) ReadAt(_ context.Context, p []byte, offset int64) error {
	if clear(p); offset == 0 {
		p[0] = 1
	}
	return nil
}

func (oneBlock) Comparable(context.Context, string) (bool, error) { return false, nil }
func (oneBlock) Changes(context.Context, string, int64) iter.Seq2[backup.Change, error] {
	return func(yield func(backup.Change, error) bool) { yield(backup.Change{Length: 4096}, nil) }
}

func (w *world) findElsewhere(context.Context, string) (node, repositoryID string) {
	if w.elsewhere == "" {
		return "", ""
	}
	return "n2", w.elsewhere
}
