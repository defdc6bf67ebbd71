package schedule

import (
	"context"
	"fmt"
	"io/fs"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
	"github.com/gabion-storage/gabion/server/backup/targets"
)

// runSurveyor needs a synctest bubble, whose clock the surveyor then uses.
func (w *surveyed) runSurveyor() (stop func()) {
	term, end := context.WithCancel(w.Context())
	var running sync.WaitGroup
	w.surveyor.Clock = time.Now
	running.Go(func() { w.surveyor.Run(term) })
	synctest.Wait()
	return func() { end(); running.Wait() }
}

// hungServers answers no probe.
type hungServers struct{ Servers }

func (hungServers) Probe(ctx context.Context, _ *metapb.Node, _ string) error {
	<-ctx.Done()
	return ctx.Err()
}

func TestHungTargetOrServerDelaysNoSurvey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newSurveyed(t)
		w.targets["cold"] = w.newTarget()
		db := w.create("db", &metapb.Policy{BackupSchedule: "1h"})
		w.create("log", &metapb.Policy{BackupSchedule: "1h", BackupTarget: "cold"})
		w.passHours(1)
		w.unmount("cold", repositoryFaults["other"]) // so that opening it asks the leader
		w.surveyor.Servers = hungServers{}
		w.surveyor.Record = func(ctx context.Context, _ *metapb.RecordRepositoryRequest) (string, error) {
			<-ctx.Done()
			return "", ctx.Err()
		}
		stop := w.runSurveyor()
		if s := w.surveyor.Surveys(); s[0].GetSurveyedAt() != 0 || s[1].GetVolumes()[db.GetId()].GetBackupId() == "" {
			t.Errorf("the first surveys are %v", s)
		}
		time.Sleep(checkEvery + 2*time.Second) // in no real time
		if s := w.surveyor.Surveys(); !strings.Contains(s[0].GetError(), "did not respond") || time.Since(time.Unix(0, s[1].GetSurveyedAt())) > 2*time.Second {
			t.Errorf("later, the surveys are %v", s)
		}
		w.suspect(w.lastBackup(db))
		began := time.Now()
		w.surveyor.Survey(t.Context(), "default", nil)
		if e := w.surveyor.Surveys()[1].GetVolumes()[db.GetId()]; e.GetLostBackupId() == "" || time.Since(began) > 0 {
			t.Errorf("a requested survey took %v, and found {%v}", time.Since(began), e)
		}
		if stop(); w.surveyor.Surveys() != nil { // the bubble fails if a goroutine remains
			t.Error("the surveys outlast the term")
		}
	})
}

func TestWatchesFollowTheFileAndTheSchedules(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newSurveyed(t)
		var file atomic.Pointer[targets.Set]
		file.Store(&w.targets)
		w.surveyor.Targets = func() (targets.Set, error) { return *file.Load(), nil }
		db := w.create("db", &metapb.Policy{BackupSchedule: "1h"})
		w.passHours(1)
		defer w.runSurveyor()()
		after := func(set targets.Set, want string) {
			t.Helper()
			file.Store(&set)
			time.Sleep(2 * roundEvery)
			var got []string
			for _, s := range w.surveyor.Surveys() {
				got = append(got, fmt.Sprint(s.GetTarget(), " ", len(s.GetVolumes()), " ", s.GetError() != ""))
			}
			if strings.Join(got, ", ") != want {
				t.Errorf("the surveys are %q, want %q", got, want)
			}
		}
		after(targets.Set{"default": w.targets["default"], "new": w.newTarget()}, "default 1 false, new 0 false")
		after(targets.Set{"default": w.newTarget()}, "default 0 true")
		after(nil, "default 0 true")
		w.delete(db.GetId())
		after(nil, "")
	})
}

func TestLateScrubIsFinishedOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) { // the repository needs the same clock
		w := newSurveyed(t)
		target := w.targets["default"]
		target.ScrubInterval = 10 * time.Hour
		w.targets["default"], w.surveyor.Clock = target, time.Now
		db := w.create("db", nil)
		w.store(db, nil)
		scrubsIn := func(d, step time.Duration) int {
			w.scrubs = 0
			for range d / step {
				time.Sleep(step)
				w.watch("default").outdated.Store(true)
				w.wait(0)
			}
			return w.scrubs
		}
		if n := scrubsIn(9*time.Hour, time.Hour); n != 0 || w.evidence(db).GetVerified() {
			t.Errorf("%d early scrubs", n)
		}
		if n := scrubsIn(2*time.Hour, time.Minute); n != 1 || !w.evidence(db).GetVerified() {
			t.Errorf("%d scrubs, and the evidence {%v}", n, w.evidence(db))
		}
		scrubsIn(8*time.Hour, time.Hour)
		w.scrubErr = block.ErrPermission
		if n := scrubsIn(2*time.Hour, time.Minute); n < 2 || n > 3 {
			t.Errorf("%d attempts in the hour after the scrub was due", n)
		}
	})
}

// countingBucket serves a directory that no longer changes through S3, with 1000 keys to a page.
func countingBucket(t *testing.T, dir string, requests *atomic.Int64) backup.Target {
	sizes := map[string]int64{}
	testkit.Check(t, fs.WalkDir(os.DirFS(dir), ".", func(key string, d fs.DirEntry, err error) error {
		if err == nil && !d.IsDir() {
			sizes[key] = testkit.Must(d.Info()).Size()
		}
		return err
	}))
	keys := slices.Sorted(maps.Keys(sizes))
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		requests.Add(1)
		switch key, query := strings.TrimPrefix(r.URL.Path, "/bucket/"), r.URL.Query(); {
		case query.Has("list-type"):
			rest := slices.DeleteFunc(slices.Clone(keys), func(key string) bool {
				return !strings.HasPrefix(key, query.Get("prefix")) || key <= query.Get("start-after")
			})
			fmt.Fprint(w, "<ListBucketResult>")
			for _, key := range rest[:min(len(rest), 1000)] {
				fmt.Fprintf(w, "<Contents><Key>%s</Key><Size>%d</Size></Contents>", key, sizes[key])
			}
			if len(rest) > 1000 {
				fmt.Fprint(w, "<IsTruncated>true</IsTruncated><NextContinuationToken>unused</NextContinuationToken>")
			}
			fmt.Fprint(w, "</ListBucketResult>")
		case r.Method != http.MethodGet:
			t.Errorf("a check sends %s %s", r.Method, key)
		case sizes[key] == 0:
			http.Error(w, "<Error><Code>NoSuchKey</Code></Error>", http.StatusNotFound)
		default:
			w.Header().Set("ETag", `"1"`)
			http.ServeFile(w, r, filepath.Join(dir, key))
		}
	}))
	t.Cleanup(server.Close)
	t.Setenv("AWS_ACCESS_KEY_ID", "test")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "test")
	t.Setenv("AWS_SESSION_TOKEN", "")
	return backup.Target{URL: "s3://bucket", Endpoint: server.URL, Region: "test"}
}

// idleRequests counts the requests of the checks in an hour, and those of the hourly listing.
func idleRequests(t *testing.T, volumes, history int) (perCheck, listing int64) {
	w := newSurveyed(t)
	w.unchecked = true
	testkit.Must(w.open(jobs.Write))
	for i := range volumes {
		vol := w.create(fmt.Sprint("db", i), nil)
		for range history {
			w.skip(units.Day)
			w.store(vol, nil)
		}
	}
	var requests atomic.Int64
	w.targets["default"] = targets.Target{Target: countingBucket(t, w.targets["default"].URL, &requests)}
	w.wait(0)
	var counts []int64
	for range listEvery / checkEvery {
		requests.Store(0)
		w.tick()
		w.wait(checkEvery)
		counts = append(counts, requests.Load())
	}
	for _, e := range w.report().GetVolumes() {
		if volumes--; e.GetSeenAt() != w.now.UnixNano() {
			t.Errorf("the evidence is {%v}", e)
		}
	}
	if checks := counts[:len(counts)-1]; volumes != 0 || slices.Min(checks) != slices.Max(checks) {
		t.Errorf("the requests are %v, and the survey is %v", counts, w.report())
	}
	return counts[0], counts[len(counts)-1] - counts[0]
}

func TestIdleChecksCostInProportionToTheVolumes(t *testing.T) {
	var perVolume int64
	for _, c := range []struct{ volumes, history int }{{1, 10}, {1, 100}, {4, 10}, {4, 100}} {
		perCheck, listing := idleRequests(t, c.volumes, c.history)
		t.Logf("%d volumes with %d backups each: %d requests for a check, and %d for the hourly listing", c.volumes, c.history, perCheck, listing)
		if perVolume == 0 {
			perVolume = perCheck - 1 // the other opens the repository
		}
		if records := int64(3 * c.volumes * c.history); perCheck != 1+perVolume*int64(c.volumes) || perVolume > 10 || listing > 2*(1+records/1000) {
			t.Errorf("%v: the cost is out of proportion", c)
		}
	}
}
