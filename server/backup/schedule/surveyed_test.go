package schedule

import (
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
)

// surveyed is a world with a Surveyor, whose watches the test steps.
type surveyed struct {
	*world
	surveyor *Surveyor
	log      *strings.Builder
	lacking  map[string][]string // by node: the targets whose repository it lacks
	leaders  []string            // to which the leadership could last pass
	scrubs   int
	scrubErr error
}

func newSurveyed(t *testing.T) *surveyed { return withSurveyor(newWorld(t)) }

func withSurveyor(base *world) *surveyed {
	w := &surveyed{world: base, log: new(strings.Builder)}
	w.surveyor = &Surveyor{
		Repositories: w.runner.Repositories, Servers: w, Commit: w.CommitSchedule, PassLead: w.passLead,
		Clock: w.clock, Log: slog.New(slog.NewTextHandler(w.log, nil)),
	}
	w.surveyor.watches.Store(&map[string]*watch{})
	return w
}

func (w *surveyed) watch(name string) *watch {
	watches := w.surveyor.current()
	if watches[name] == nil || watches[name].defined != w.targets[name] {
		watches[name] = w.surveyor.newWatch(name, w.targets[name])
	}
	return watches[name]
}

func (w *surveyed) report() *metapb.TargetSurvey { return w.watch("default").report() }

func (w *surveyed) evidence(vol *metapb.Volume) *metapb.BackupEvidence {
	return w.report().GetVolumes()[vol.GetId()]
}

// wait advances the clock, and lets the watches do all that is due.
func (w *surveyed) wait(d time.Duration) {
	w.skip(d)
	for name := range w.targets {
		for again := true; again; again = w.watch(name).outdated.Load() {
			w.watch(name).surveyIfDue(w.Context())
			w.surveyor.running.Wait()
		}
		w.watch(name).probeIfDue(w.Context())
	}
}

// live lets the watches and the runner work for some time.
func (w *surveyed) live(d time.Duration) {
	for range d / (20 * time.Second) {
		w.wait(20 * time.Second)
		w.passInGroup(0)
	}
}

// survey is the survey that follows a user's job, when a check is due too.
func (w *surveyed) survey() {
	w.watch("default").outdated.Store(true)
	w.wait(checkEvery)
}

func (w *surveyed) Probe(_ context.Context, n *metapb.Node, target string) error {
	for _, lacked := range w.lacking[n.GetName()] {
		if lacked == target {
			return metapb.FromStatus(metapb.ToStatus(jobs.ErrOtherRepository))
		}
	}
	return nil
}

func (w *surveyed) Dispatch(ctx context.Context, t jobs.Target, job *metapb.BackupJob, _ jobs.Send) error {
	if w.scrubs++; w.scrubErr != nil || !job.GetVerify().GetFinishScrub() {
		return w.scrubErr
	}
	return t.FinishScrub(ctx, job.GetVerify().GetBackupId(), nil)
}

func (w *surveyed) passLead(_ context.Context, _ string, to func(string) bool) {
	w.leaders = nil
	for _, n := range w.state.View().Nodes() {
		if to(n.GetName()) {
			w.leaders = append(w.leaders, n.GetName())
		}
	}
}

func (w *world) lastBackup(vol *metapb.Volume) backup.Backup {
	return backup.Backup{ID: w.stateOf(vol, backups).GetLast().GetBackupId()}
}

func (w *world) removeSummary(b backup.Backup) {
	w.check(os.RemoveAll(filepath.Join(filepath.Dir(w.record(b, "start")), "summary")))
}

func (w *world) unfinish(b backup.Backup) {
	w.removeSummary(b)
	w.check(os.Remove(w.record(b, "manifest")))
}

func (w *world) removeRecords(b backup.Backup) {
	w.check(errors.Join(os.Remove(w.record(b, "start")), os.Remove(w.record(b, "manifest"))))
}

// removeObjects removes the data and the indexes that a backup has written.
func (w *world) removeObjects(b backup.Backup) {
	w.Helper()
	_, owner, _ := strings.Cut(b.ID, "-")
	removed := 0
	w.check(filepath.WalkDir(filepath.Join(w.targets["default"].URL, "data"), func(path string, d fs.DirEntry, err error) error {
		if err == nil && strings.Contains(d.Name(), owner) {
			removed, err = removed+1, os.Remove(path)
		}
		return err
	}))
	if removed == 0 {
		w.Fatalf("backup %s has no object of its own", b.ID)
	}
}

// suspect damages a backup, and lets a verification find that.
func (w *world) suspect(b backup.Backup) {
	w.Helper()
	w.removeObjects(b)
	repository := testkit.Must(backup.Open(w.Context(), w.targets["default"].Target))
	if _, err := repository.Verify(w.Context(), b.ID, nil); err == nil || !testkit.Must(repository.Get(w.Context(), b.ID)).Suspect {
		w.Fatalf("backup %s is not suspect after %v", b.ID, err)
	}
}
