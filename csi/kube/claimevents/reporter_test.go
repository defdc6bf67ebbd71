package claimevents

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// world is Kubernetes and Gabion. Volume N has the id N and the claim claim-N.
type world struct {
	metapb.MetadataClient
	t *testing.T

	mu          sync.Mutex
	listing     metapb.ListVolumesResponse
	bound       map[string]string
	lease       kube.Lease
	events      []kube.Event
	calls, seen int
	loseAnswer  bool
	failLookup  error
	stop        map[string]func()
}

// inWorld runs a test with two controllers, on a fake clock.
func inWorld(t *testing.T, volumes int, test func(*world)) {
	synctest.Test(t, func(t *testing.T) {
		w := &world{t: t, bound: map[string]string{}, stop: map[string]func(){}}
		for i := range volumes {
			id := fmt.Sprint(i)
			w.listing.Volumes = append(w.listing.Volumes, &metapb.Volume{Id: id, Name: "pvc-" + id, Claim: &metapb.Claim{Name: "claim-" + id}, Policy: &metapb.Policy{Replicas: 3}})
			w.listing.Health, w.bound[id] = append(w.listing.Health, &metapb.VolumeHealth{Replicas: 3, DiskIds: []string{"d"}}), "pvc-"+id
		}
		for _, name := range []string{"a", "b"} {
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			w.stop[name] = cancel
			go Run(ctx, Config{API: w, Cluster: w, Identity: name, Interval: DefaultInterval, Log: slog.New(slog.DiscardHandler)})
		}
		w.mu.Lock()
		defer w.mu.Unlock()
		test(w)
	})
}

// pass lets the controllers run, and returns the new events.
func (w *world) pass(d time.Duration) (events []string) {
	w.mu.Unlock()
	time.Sleep(d)
	synctest.Wait()
	w.mu.Lock()
	for _, e := range w.events[w.seen:] {
		events = append(events, strings.Join([]string{e.InvolvedObject.Name, e.Type, e.Reason, e.Message}, " "))
	}
	w.seen = len(w.events)
	return events
}

func (w *world) expect(d time.Duration, want ...string) {
	w.t.Helper()
	if got := w.pass(d); !slices.EqualFunc(got, want, strings.Contains) {
		w.t.Fatalf("events %q, want %q", got, want)
	}
}

func (w *world) call() (end func()) {
	w.mu.Lock()
	w.calls++
	return w.mu.Unlock
}

func (w *world) ListVolumes(context.Context, *metapb.ListVolumesRequest, ...grpc.CallOption) (*metapb.ListVolumesResponse, error) {
	return &w.listing, nil
}

func (w *world) Lease(context.Context, string, string) (kube.Lease, error) {
	defer w.call()()
	return w.lease, nil
}

func (w *world) StoreLease(_ context.Context, _ string, l kube.Lease) error {
	defer w.call()()
	if l.Metadata.ResourceVersion != w.lease.Metadata.ResourceVersion {
		return block.ErrStale
	}
	l.Metadata.ResourceVersion += "1"
	w.lease = l
	return nil
}

func (w *world) Events(context.Context, string) ([]kube.Event, error) {
	defer w.call()()
	return slices.Clone(w.events), nil
}

func (w *world) PersistentVolumeClaim(_ context.Context, _, name string) (claim kube.PersistentVolumeClaim, err error) {
	defer w.call()()
	id := strings.TrimPrefix(name, "claim-")
	if claim.Spec.VolumeName = w.bound[id]; claim.Spec.VolumeName == "" {
		return claim, block.ErrNotFound
	}
	claim.Metadata.Name, claim.Metadata.UID = name, "uid-of-"+w.bound[id]
	return claim, w.failLookup
}

func (w *world) Tell(_ context.Context, object kube.Reference, _, kind, reason, occasion, message string) error {
	defer w.call()()
	name := kube.EventName{Name: occasion + message}
	if slices.ContainsFunc(w.events, func(e kube.Event) bool { return e.Metadata == name }) {
		return nil
	}
	w.events = append(w.events, kube.Event{
		Metadata: name, InvolvedObject: object, Type: kind, Reason: reason, Message: message, LastTimestamp: time.Now().UTC().Format(time.RFC3339),
	})
	if w.loseAnswer {
		return block.ErrUnavailable
	}
	return nil
}

const soon = 75 * time.Second

func TestRedundancy(t *testing.T) {
	inWorld(t, 1, func(w *world) {
		health := w.listing.Health[0]
		for _, health.Replicas = range []uint32{2, 3, 2, 3} { // restarts
			w.expect(time.Minute)
		}
		health.Replicas = 2
		w.expect(soon, "claim-0 Warning RedundancyLost Volume 0 has 2 of 3 replicas")
		w.expect(29 * time.Minute)
		w.expect(time.Minute, "2 of 3")
		health.Replicas, w.loseAnswer = 0, true
		w.expect(5*time.Minute, "I/O cannot proceed")
		health.Replicas = 3
		w.expect(soon, "Normal RedundancyRestored")
		w.expect(time.Hour)

		v := w.listing.Volumes[0]
		health.Replicas, v.Policy.Replicas, v.WantedPolicy = 2, 2, &metapb.Policy{Replicas: 3}
		w.expect(time.Hour)
		health.Replicas, health.DiskIds = 1, nil // never written
		w.expect(time.Hour)
	})
}

func TestBackups(t *testing.T) {
	inWorld(t, 1, func(w *world) {
		state := &metapb.ScheduleState{Target: "offsite", Failure: &metapb.ScheduleFailure{Message: "first"}}
		w.listing.Volumes[0].Schedules = &metapb.Schedules{Backup: state}
		w.expect(soon, `Warning BackupFailed Volume 0 failed its scheduled backup to target "offsite". None has`)
		state.Failure.Message = "second"
		w.expect(soon)
		state.Failure, state.Last = nil, &metapb.ScheduledJob{StartedAt: 1}
		w.expect(time.Hour, "Normal BackupRecovered")
		state.Timing = &metapb.ScheduleTiming{DeadlineAt: 2}
		w.expect(soon, "Warning BackupOverdue")
		state.Timing = nil
		w.expect(time.Hour, "Normal BackupScheduleChanged")
	})
}

func TestLostBackups(t *testing.T) {
	inWorld(t, 1, func(w *world) {
		r := &metapb.Restorability{Wanted: true, Problem: "s3://secret"}
		w.listing.Health[0].Restorability = r
		for _, r.State = range []metapb.Restorability_State{metapb.Restorability_NO_BACKUP, metapb.Restorability_UNKNOWN} { // it never had a backup
			w.expect(soon)
		}
		r.State = metapb.Restorability_LOST
		if got := w.pass(soon); len(got) != 1 || !strings.Contains(got[0], "Warning BackupNotRestorable") || strings.Contains(got[0], "secret") {
			t.Fatalf("events %q", got)
		}
		r.State, r.Problem = metapb.Restorability_CHECKING, "" // the leader changes
		w.expect(5 * time.Minute)
		r.State, r.Problem = metapb.Restorability_NO_BACKUP, "none" // the records vanish too
		w.expect(5 * time.Minute)
		r.State, r.Problem, r.TakenAt = metapb.Restorability_RESTORABLE, "", 1e9
		w.expect(time.Hour, "Normal BackupRecovered Volume 0 can be restored again. The last good one began at 1970-01-01T00:00:01Z.")
		r.State = metapb.Restorability_CHECKING
		w.expect(5 * time.Minute)

		r.State, r.Problem, r.TakenAt = metapb.Restorability_LOST, "lost", 0
		w.listing.Volumes[0].Schedules = &metapb.Schedules{Backup: &metapb.ScheduleState{Last: &metapb.ScheduledJob{StartedAt: 1}, Failure: &metapb.ScheduleFailure{}}}
		w.expect(soon, "The earlier ones are lost.")
		r.Wanted, w.listing.Volumes[0].Schedules = false, nil
		w.expect(time.Hour, "Normal BackupScheduleChanged")
	})
}

func TestSuccessorContinues(t *testing.T) {
	inWorld(t, 2, func(w *world) {
		w.listing.Health[0].Replicas, w.listing.Health[1].Replicas = 1, 2
		w.expect(soon, "claim-0", "claim-1")
		w.stop[w.lease.Spec.Holder]()
		w.listing.Health[0].Replicas = 3
		w.expect(3*time.Minute, "claim-0 Normal RedundancyRestored")
		w.expect(20 * time.Minute)
	})
}

func TestOnlyBoundClaimsAreTold(t *testing.T) {
	inWorld(t, 4, func(w *world) {
		for _, health := range w.listing.Health {
			health.Replicas = 2
		}
		w.bound = map[string]string{"1": "static", "2": "another", "3": "pvc-3"}
		w.listing.Volumes[1].ClaimState, w.listing.Volumes[3].Claim = &metapb.ClaimState{Uid: "uid-of-static"}, nil
		w.expect(soon, "claim-1")
		w.bound["0"] = "pvc-0"
		w.expect(10*time.Minute, "claim-0")
	})
}

func TestFailedLookupDoesNotLoseARecovery(t *testing.T) {
	inWorld(t, 1, func(w *world) {
		w.listing.Health[0].Replicas = 2
		w.expect(soon, "RedundancyLost")
		w.stop[w.lease.Spec.Holder]()
		w.listing.Health[0].Replicas, w.failLookup = 3, block.ErrUnavailable
		w.expect(5 * time.Minute)
		w.failLookup = nil
		w.expect(15*time.Minute, "RedundancyRestored")
	})
}

func TestRetriedWarningComesBeforeRepetitions(t *testing.T) {
	now, warning := time.Now(), finding{warning: true}
	retried, repeated := &entry{found: warning, retryAt: now}, &entry{found: warning, told: warning}
	unbound := &entry{found: warning, retryAt: now.Add(-time.Minute), unbound: true}
	l := ledger{{volumeID: "1"}: retried, {volumeID: "2"}: repeated, {volumeID: "3"}: unbound}
	if due := l.due(now, DefaultInterval); !slices.Equal(due, []*entry{retried, repeated, unbound}) {
		t.Errorf("the first of %d is %+v", len(due), due[0])
	}
}

func TestTenThousandVolumes(t *testing.T) {
	inWorld(t, 10_000, func(w *world) {
		w.expect(DefaultInterval)
		w.calls = 0
		if w.expect(DefaultInterval); w.calls != 3 {
			w.t.Errorf("two idle controllers make %d calls in a round", w.calls)
		}
		for _, health := range w.listing.Health {
			health.Replicas = 2
		}
		w.listing.Health[7000].Replicas = 1
		if events := w.pass(soon); len(events) != 50 || !strings.HasPrefix(events[0], "claim-7000 ") {
			w.t.Fatalf("%d events: %.20q", len(events), events)
		}
		for _, health := range w.listing.Health {
			health.Replicas = 3
		}
		w.expect(2*time.Minute, slices.Repeat([]string{"RedundancyRestored"}, 50)...)
	})
}

func FuzzParseEvent(f *testing.F) {
	f.Add("RedundancyLost", "Volume 1 has 2 of 3 replicas available.")
	f.Fuzz(func(t *testing.T, reason, message string) {
		if s, told, ok := parseEvent(kube.Event{Reason: reason, Message: message}); ok && told.text(s.volumeID) != message {
			t.Errorf("%q became %+v", message, told)
		}
	})
}
