package web

import (
	"cmp"
	"context"
	"net/http"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

const (
	maxSnapshots = 100
	maxHealthAge = time.Minute
)

type detailsView struct {
	volumeRow
	membership
	CreatedAt  time.Time     `json:"created_at,omitzero"`
	IsSnapshot bool          `json:"is_snapshot"`
	SourceID   string        `json:"source_id,omitempty"`
	SourceName string        `json:"source_name,omitempty"`
	Policy     view.Policy   `json:"policy"`
	Conditions []view.Cause  `json:"conditions"`
	Replicas   []replicaView `json:"members"`

	Preallocation string `json:"preallocation,omitempty"` // its progress

	Snapshots        []snapshotView `json:"snapshots"` // the newest, newest first
	SnapshotCount    int            `json:"snapshot_count"`
	SnapshotSchedule *scheduleView  `json:"snapshot_schedule"`
	BackupSchedule   *scheduleView  `json:"backup_schedule"`

	Scrub     *view.Scrub `json:"scrub"` // running
	LastScrub *view.Scrub `json:"last_scrub"`

	target string // see targetOf
}

type replicaView struct {
	view.Replica
	Path    string `json:"path"`
	Summary string `json:"summary"` // of its state
}

// membership names the group of a snapshot.
type membership struct {
	Group   string `json:"group,omitempty"`
	Partial bool   `json:"partial,omitempty"` // the group lacks a volume's snapshot or backup
}

func membershipOf(v *metapb.Volume) membership {
	g := v.GetSource().GetGroup()
	return membership{g.GetName(), len(g.GetOmitted()) > 0}
}

type snapshotView struct {
	membership
	ID        string    `json:"id"`
	Name      string    `json:"name"`
	TakenAt   time.Time `json:"taken_at,omitzero"`
	Pending   bool      `json:"pending"`
	Exclusive *int64    `json:"exclusive"` // nil: not measured
}

type scheduleView struct {
	Schedule string    `json:"schedule"`
	Target   string    `json:"target,omitempty"`
	DueAt    time.Time `json:"due_at,omitzero"`
	Running  bool      `json:"running"`
	Overdue  bool      `json:"overdue"`
	Last     string    `json:"last,omitempty"` // the backup's id, or the snapshot's name
	LastAt   time.Time `json:"last_at,omitzero"`
	Failure  string    `json:"failure,omitempty"`
}

// serveDetails adds the health, which only a listing reports. It does not wait for a slow one.
func (s *site) serveDetails(r *http.Request) (reading[detailsView], error) {
	details, err := s.details.get(r.PathValue("id"))
	return derive(details, func(d detailsView) detailsView {
		listing := s.volumes.within(briefTimeout)
		if listing.Error != "" || time.Since(listing.ReadAt) > maxHealthAge {
			return d
		}
		for _, row := range listing.value() {
			if row.ID == d.ID {
				d.Health, d.InSync = row.Health, row.InSync
			}
		}
		return d
	}), err
}

func (s *site) detailsReader(id string) reader[detailsView] {
	return func(ctx context.Context) (detailsView, error) {
		r, err := s.Cluster.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: id}})
		if err != nil {
			return detailsView{}, err
		}
		snapshots, err := apiclient.ListVolumes(ctx, s.Cluster, &metapb.ListVolumesRequest{Snapshots: true, SourceId: id, MaxEntries: listingPage})
		slices.SortStableFunc(snapshots, func(a, b *metapb.Volume) int { return cmp.Compare(b.GetCreatedAt(), a.GetCreatedAt()) })
		out := viewDetails(r)
		out.Snapshots, out.SnapshotCount = view.All(viewSnapshot, head(snapshots, maxSnapshots)), len(snapshots)
		return out, err
	}
}

func viewDetails(r *metapb.GetVolumeResponse) detailsView {
	v, d := r.GetVolume(), view.DetailsOf(r)
	p := v.GetPolicy()
	out := detailsView{
		volumeRow: *viewRow(v, &metapb.VolumeHealth{Primary: r.GetGrant().GetNode(), Restorability: r.GetRestorability()}, r.GetAttachments()),
		CreatedAt: view.Time(v.GetCreatedAt()), IsSnapshot: v.GetSnapshot(), membership: membershipOf(v),
		SourceID: v.GetSource().GetVolumeId(), SourceName: v.GetSource().GetVolumeName(),
		Policy: d.Policy, target: targetOf(v),
		Preallocation: d.Preallocation.String(),
		Conditions:    view.All(viewCondition, r.GetConditions()), Replicas: []replicaView{},
		SnapshotSchedule: viewSchedule(p.GetSnapshotSchedule(), v.GetSchedules().GetSnapshot()),
		BackupSchedule:   viewSchedule(p.GetBackupSchedule(), v.GetSchedules().GetBackup()),
		Scrub:            d.Integrity.Scrub, LastScrub: d.Integrity.LastScrub,
	}
	out.Used = d.Used
	for i, m := range d.ReplicaList {
		out.Replicas = append(out.Replicas, replicaView{Replica: m, Summary: replicaSummary(m)})
		if i < len(r.GetPlaces()) {
			out.Replicas[i].Path = r.GetPlaces()[i].GetPath()
		}
	}
	return out
}

func replicaSummary(m view.Replica) string {
	switch {
	case m.Unreachable:
		return "unreachable"
	case !m.InSync():
		return "out of sync"
	case m.Leaving:
		return "moving"
	}
	return "in sync"
}

func viewSnapshot(v *metapb.Volume) snapshotView {
	return snapshotView{membershipOf(v), v.GetId(), v.GetName(), view.Time(v.GetSource().GetTakenAt()), v.GetSource().GetPending(), v.Exclusive}
}

func viewSchedule(schedule string, s *metapb.ScheduleState) *scheduleView {
	schedule = cmp.Or(schedule, s.GetTiming().GetSchedule()) // that of a backup policy
	if schedule == "" {
		return nil
	}
	return &scheduleView{
		Schedule: schedule, Target: s.GetTarget(), DueAt: view.Time(s.GetTiming().GetDueAt()), Running: s.GetRunning() != nil, Overdue: s.GetMissed(),
		Last: cmp.Or(s.GetLast().GetBackupId(), s.GetLast().GetName()), LastAt: view.Time(s.GetLast().GetStartedAt()), Failure: s.GetFailure().GetMessage(),
	}
}
