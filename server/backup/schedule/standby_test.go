package schedule

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/backup/succession"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
)

func (w *world) Apply(ctx context.Context, from jobs.Target, vol *metapb.Volume, id string, _ func()) error {
	if id == "" { // a restore
		return w.intercept(ctx, vol)
	}
	b, err := from.Get(ctx, id)
	if err = errors.Join(err, w.intercept(ctx, vol)); err != nil {
		return err
	}
	round := &metapb.StandbyRound{Backup: id, TakenAt: b.TakenAt.UnixNano(), Size: b.Size}
	if !b.Position.IsZero() {
		round.Position = &metapb.Position{Index: b.Position.Index}
	}
	loader, snapshot := block.NewUUID().String(), block.NewUUID().String()
	for _, step := range []metapb.UpdateLoadRequest_Step{
		metapb.UpdateLoadRequest_BEGIN, metapb.UpdateLoadRequest_ROUND, metapb.UpdateLoadRequest_SNAPSHOT, metapb.UpdateLoadRequest_COMMIT,
	} {
		_, err = w.apply(&metapb.Command{Kind: &metapb.Command_UpdateLoad{UpdateLoad: &metapb.UpdateLoadRequest{
			VolumeId: vol.GetId(), Step: step, Loader: loader, Replaces: vol.GetLoad().GetLoader(), CacheEpoch: 1, SnapshotId: snapshot,
			Round: round,
		}}})
		if err != nil {
			return err
		}
	}
	return nil
}

func TestStandbyFollowsTheNewestBackup(t *testing.T) {
	w, rounds := newWorld(t), 0
	w.intercept = func(context.Context, *metapb.Volume) error { rounds++; return nil }
	repository, err := backup.OpenOrCreate(t.Context(), w.targets["default"].Target)
	w.check(err)
	backUp := func(moment int64) string {
		s := backup.Snapshot{VolumeID: "source", SnapshotID: block.NewUUID().String(), TakenAt: time.Unix(moment, 0), Size: 1 << 20}
		b, err := repository.Create(t.Context(), s, oneBlock{}, backup.CreateOptions{})
		w.check(err)
		return b.ID
	}
	vol := w.add(&metapb.CreateVolume{Name: "copy", Load: &metapb.Load{
		Target: "default", Standby: &metapb.Standby{SourceId: "source", SourceName: "db", Interval: int64(time.Minute)},
	}})
	want := func(after time.Duration, id string, wantRounds int, failure string) {
		t.Helper()
		w.pass(after)
		l := jobs.VolumeOf(w.state.View(), vol.GetId()).GetLoad()
		if l.GetStandby().GetApplied().GetBackup() != id || rounds != wantRounds || !strings.Contains(l.GetFailure(), failure) || failure == "" && l.GetFailure() != "" {
			t.Fatalf("after %d rounds the load is %v; want %d, backup %q and the failure %q", rounds, l, wantRounds, id, failure)
		}
	}
	want(0, "", 0, "no finished backup")
	backUp(1)
	second := backUp(3)
	want(minPause, second, 1, "")

	third := backUp(4)
	want(time.Minute-time.Second, second, 1, "")
	want(time.Second, third, 2, "")

	backUp(2)
	_, err = repository.Delete(t.Context(), third, nil)
	w.check(err)
	index := w.state.View().Index()
	if want(time.Minute, third, 2, ""); w.state.View().Index() != index {
		t.Error("a search that found nothing committed a command")
	}

	target := w.targets["default"]
	delete(w.targets, "default")
	want(time.Minute, third, 2, `"default"`)
	w.targets["default"] = target
	want(minPause, third, 2, "")

	future := backUp(w.now.Add(24 * time.Hour).Unix())
	fourth := backUp(5)
	want(time.Minute, fourth, 3, "in the future")
	_, err = repository.Delete(t.Context(), future, nil)
	w.check(err)

	whole := backUp(6)
	backUp(7)
	w.intercept = func(context.Context, *metapb.Volume) error {
		if rounds++; rounds == 5 {
			return nil
		}
		return block.ErrCorrupt
	}
	want(time.Minute, fourth, 4, block.ErrCorrupt.Error())
	want(minPause, whole, 5, "")
	want(time.Minute, whole, 6, block.ErrCorrupt.Error())
}

func TestStandbyReportsTheVolumeThatHasTakenOverItsClaim(t *testing.T) {
	w := newWorld(t)
	w.intercept = func(context.Context, *metapb.Volume) error { return nil }
	repository, err := backup.OpenOrCreate(t.Context(), w.targets["default"].Target)
	w.check(err)
	backUp := func(volume, claim string, createdAt, takenAt int64) string {
		b, err := repository.Create(t.Context(), backup.Snapshot{
			VolumeID: volume, SnapshotID: block.NewUUID().String(), TakenAt: time.Unix(takenAt, 0), Size: 1 << 20,
			ClaimNamespace: "shop", ClaimName: claim, Origin: succession.Origin{CreatedAt: time.Unix(createdAt, 0)},
		}, oneBlock{}, backup.CreateOptions{})
		w.check(err)
		return b.ID
	}
	vol := w.add(&metapb.CreateVolume{Name: "copy", Claim: &metapb.Claim{Namespace: "shop", Name: "orders"}, Load: &metapb.Load{
		Target: "default", Standby: &metapb.Standby{SourceId: "source", SourceName: "db", Interval: int64(time.Minute)},
	}})
	want := func(failure string) {
		t.Helper()
		for range 2 * rivalSearchEvery / time.Minute {
			w.pass(time.Minute)
		}
		if got := jobs.VolumeOf(w.state.View(), vol.GetId()).GetLoad().GetFailure(); !strings.Contains(got, failure) || failure == "" && got != "" {
			t.Fatalf("the failure is %q, want %q", got, failure)
		}
	}
	backUp("source", "orders", 2, 4)
	backUp("retained", "orders", 1, 3)
	backUp("neighbour", "logs", 5, 6)
	want("")
	rival := backUp("recreated", "orders", 7, 8)
	want("volume recreated")
	backUp("source", "orders", 2, 9)
	want("volume recreated")
	_, err = repository.Delete(t.Context(), rival, nil)
	w.check(err)
	want("")

	const day = 24 * 3600
	backUp("tested", "orders", 10, 11)
	backUp("source", "orders", 2, day)
	want("volume tested")
	backUp("source", "orders", 2, 2*day)
	want("")
	backUp("retained", "orders", 1, 3*day) // it was bound to the claim again
	want("volume retained")
}
