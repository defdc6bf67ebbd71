package schedule

import (
	"context"
	"errors"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
)

func (w *world) open(use jobs.Use) (jobs.Target, error) {
	return w.runner.Open(w.Context(), "default", use)
}

func (w *world) upgrade() {
	w.level = metadata.Level
	w.putNode("n1", w.state.View().Disks()...)
}

// repositoryFaults replace the repository in a directory that no longer exists.
var repositoryFaults = map[string]func(w *world, dir string){
	"missing": func(*world, string) {},
	"emptied": func(w *world, dir string) { w.check(os.Mkdir(dir, 0o700)) },
	"other":   func(w *world, dir string) { testkit.Must(backup.OpenOrCreate(w.Context(), backup.Target{URL: dir})) },
}

// unmount returns the function that undoes it.
func (w *world) unmount(target string, fault func(*world, string)) (mount func()) {
	dir := w.targets[target].URL
	w.check(os.Rename(dir, dir+".share"))
	fault(w, dir)
	return func() { w.check(errors.Join(os.RemoveAll(dir), os.Rename(dir+".share", dir))) }
}

func TestFirstBackupRecordsTheRepository(t *testing.T) {
	w := newSurveyed(t)
	w.create("db", &metapb.Policy{BackupSchedule: "1h"})
	w.survey()
	if _, err := w.open(jobs.Read); !errors.Is(err, block.ErrNotFound) || w.report().GetError() != "" || w.state.View().Repository("default") != "" {
		t.Fatalf("before the first backup: %v, and the survey %v", err, w.report())
	}
	w.passHours(1)
	if known, id := w.state.View().Repository("default"), testkit.Must(backup.Open(t.Context(), w.targets["default"].Target)).ID(); known != id {
		t.Errorf("the cluster knows %q, want %s", known, id)
	}
}

func TestOnlyTheKnownRepositoryIsUsed(t *testing.T) {
	for name, fault := range repositoryFaults {
		for _, c := range []struct {
			suffix string
			level  uint32
			init   bool
		}{{"", metadata.Level, false}, {" with init", metadata.Level, true}, {" after an upgrade", metadata.RepositoryLevel - 1, true}} {
			t.Run(name+c.suffix, func(t *testing.T) {
				w := withSurveyor(newWorldAt(t, c.level))
				target := w.targets["default"]
				target.Init = c.init
				w.targets["default"] = target
				db := w.create("db", &metapb.Policy{BackupSchedule: "1h"})
				w.passHours(1)
				w.upgrade()
				known, mount := w.state.View().Repository("default"), w.unmount("default", fault)
				before, absent := os.ReadDir(target.URL)
				w.passHours(1)
				w.survey()
				for _, problem := range []string{w.stateOf(db, backups).GetFailure().GetMessage(), w.report().GetError()} {
					if !strings.Contains(problem, "gabion backup init --target default") {
						t.Errorf("the problem is %q", problem)
					}
				}
				after, err := os.ReadDir(target.URL)
				if len(after) != len(before) || (err == nil) != (absent == nil) || w.state.View().Repository("default") != known {
					t.Errorf("%v became %v, and the cluster knows %q", before, after, w.state.View().Repository("default"))
				}

				mount()
				w.live(time.Minute)
				w.wantBackups("default", "01:00", "02:04")
				w.wantEvents(metadata.BackupLost, 0)
				if w.state.View().Repository("default") == "" {
					t.Error("the cluster knows no repository")
				}
			})
		}
	}
}

func TestStaleViewStartsNoRepository(t *testing.T) {
	w := newWorld(t)
	stale, r := w.state.View(), w.runner.Repositories
	r.View = func() *metadata.View { return stale }
	testkit.Must(w.open(jobs.Write))
	w.unmount("default", repositoryFaults["emptied"])
	if _, err := r.Open(t.Context(), "default", jobs.Write); !errors.Is(err, jobs.ErrOtherRepository) || backup.IsRepository(w.targets["default"].URL) {
		t.Error(err)
	}
}

func TestRefusalCommitsNothing(t *testing.T) {
	w := newWorld(t)
	testkit.Must(w.open(jobs.Write))
	w.unmount("default", repositoryFaults["other"])
	before := w.state.View()
	if _, err := w.open(jobs.Read); !errors.Is(err, jobs.ErrOtherRepository) || w.state.View() != before {
		t.Errorf("got %v, and %d commands", err, w.state.View().Index()-before.Index())
	}
}

func TestInitResumesTheBackupsAtOnce(t *testing.T) {
	for name, fault := range repositoryFaults {
		t.Run(name, func(t *testing.T) {
			w := newSurveyed(t)
			idle := w.create("idle", &metapb.Policy{BackupSchedule: "1d"})
			w.passHours(24)
			w.unmount("default", fault)
			failing := w.create("failing", &metapb.Policy{BackupSchedule: "1h"})
			w.passHours(10) // its pause is now the longest
			w.wait(0)
			id := testkit.Must(w.open(jobs.Init)).ID()
			w.live(20 * time.Second)
			w.wantEvents("RepositoryReplaced", 1, id)
			w.wantEvents(metadata.BackupLost, 1, "idle")
			w.live(20 * time.Second)
			if w.evidence(idle).GetBackupId() == "" || w.evidence(failing).GetBackupId() == "" || len(w.backups()) != 2 {
				t.Errorf("the survey is %v", w.report())
			}
		})
	}
}

// Servers of the last release know neither probes nor replacements.
func TestSurveyDuringAnUpgrade(t *testing.T) {
	w := withSurveyor(newWorldAt(t, metadata.RepositoryLevel-1))
	db := w.create("db", &metapb.Policy{BackupSchedule: "1d"})
	w.passHours(24)
	w.removeObjects(w.lastBackup(db))
	w.surveyor.Record = nil // a reader must not need the leader
	w.live(5 * time.Minute)
	if w.wantEvents(metadata.BackupLost, 0); w.evidence(db).GetLostBackupId() == "" || len(w.report().GetServers()) > 0 {
		t.Errorf("the survey is %v", w.report())
	}
	w.surveyor.Record = w.recordRepository
	w.upgrade()
	w.live(time.Minute)
	if w.wantEvents(metadata.BackupLost, 1); w.evidence(db).GetBackupId() == "" || len(w.report().GetServers()) != 1 {
		t.Errorf("after the upgrade, the survey is %v", w.report())
	}
}

func TestLeaderMakesWayToAServerWithAllRepositories(t *testing.T) {
	const share, offsite = "default", "offsite"
	for name, c := range map[string]struct {
		lacking map[string][]string
		want    []string
	}{
		"the others have all":      {map[string][]string{"n1": {share}}, []string{"n2", "n3"}},
		"one lacks another":        {map[string][]string{"n1": {share}, "n2": {offsite}}, []string{"n3"}},
		"each lacks one":           {map[string][]string{"n1": {share}, "n2": {offsite}, "n3": {share}}, nil},
		"all lack it":              {map[string][]string{"n1": {share}, "n2": {share}, "n3": {share}}, nil},
		"all lack another":         {map[string][]string{"n1": {share, offsite}, "n2": {offsite}, "n3": {share, offsite}}, []string{"n2"}},
		"only a follower lacks it": {map[string][]string{"n2": {share}}, nil},
	} {
		for _, level := range []uint32{metadata.RepositoryLevel - 1, metadata.Level} { // at the first backups
			w := withSurveyor(newWorldAt(t, level))
			w.targets[offsite], w.targets["unused"], w.lacking = w.newTarget(), w.newTarget(), c.lacking
			w.create("db", &metapb.Policy{BackupSchedule: "1h"})
			w.create("log", &metapb.Policy{BackupSchedule: "1h", BackupTarget: offsite})
			w.passHours(1)
			w.upgrade()
			w.putNode("n2")
			w.putNode("n3")
			for _, target := range c.lacking["n1"] {
				w.unmount(target, repositoryFaults["emptied"])
			}
			for target := range w.targets {
				w.watch(target)
			}
			w.wait(0)
			w.wait(minSurveyPause)
			if !slices.Equal(w.leaders, c.want) || len(w.report().GetServers()) != 3 {
				t.Errorf("%s, level %d: the leadership passes to %v, want %v: %v", name, level, w.leaders, c.want, w.surveyor.Surveys())
			}
		}
	}
}

// After a disaster, a new cluster may make its first backup on a server without the share.
func TestFirstUseYieldsToAnotherServersRepository(t *testing.T) {
	w := newWorld(t)
	w.elsewhere = "0123456789abcdef"
	for _, use := range []jobs.Use{jobs.Init, jobs.Write} {
		_, err := w.runner.Open(t.Context(), "default", use)
		if !errors.Is(err, block.ErrPrecondition) || backup.IsRepository(w.targets["default"].URL) {
			t.Fatalf("use %d: %v", use, err)
		}
	}
	if known := w.state.View().Repository("default"); known != w.elsewhere {
		t.Errorf("the cluster knows the repository %q", known)
	}
}

// The first jobs of a policy start together.
func TestFirstUseBesideAnother(t *testing.T) {
	w := newWorld(t)
	slow := w.runner.Repositories
	slow.Record = func(ctx context.Context, in *metapb.RecordRepositoryRequest) (string, error) {
		testkit.Must(w.open(jobs.Write))
		return w.recordRepository(ctx, in)
	}
	if target, err := slow.Open(t.Context(), "default", jobs.Write); err != nil || target.ID() != w.state.View().Repository("default") {
		t.Errorf("the second use: %v", err)
	}
}
