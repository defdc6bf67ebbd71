package web

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client/remote"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

const maxBackups = 100

// backupsView has the backups of one volume.
type backupsView struct {
	Targets  []string     `json:"targets,omitempty"`  // that were listed
	Awaited  []string     `json:"awaited,omitempty"`  // whose first listing is running
	Problems []string     `json:"problems,omitempty"` // of the others
	Backups  []backupView `json:"backups"`            // the newest, newest first
	Count    int          `json:"count"`
}

type backupView struct {
	ID      string    `json:"id"`
	Target  string    `json:"target"`
	State   string    `json:"state"`
	TakenAt time.Time `json:"taken_at,omitzero"`
	Data    int64     `json:"data"`
	membership
	Unchecked bool `json:"unchecked,omitempty"` // the group may be partial
}

// serveBackups waits only briefly for each target, so that a slow one hides no other's backups.
func (s *site) serveBackups(r *http.Request) (reading[backupsView], error) {
	details, err := s.details.get(r.PathValue("id"))
	return derive(details, func(d detailsView) backupsView {
		own, names := cmp.Or(s.fixedTarget(), d.target), s.targetNames(s.inventory.within(listingTimeout).value())
		if own != "" && !slices.Contains(names, own) {
			names = append(names, own)
		}
		out := backupsView{Backups: []backupView{}}
		for _, name := range names {
			switch l := s.backups.cacheOf(name + "/" + d.ID).within(briefTimeout); {
			case l.gone && name != own: // another target may be undefined, or still without a repository
			case l.Error != "":
				out.Problems = append(out.Problems, fmt.Sprintf("Cannot read target %s: %s", name, l.Error))
			case l.Data == nil:
				out.Awaited = append(out.Awaited, name)
			default:
				out.Targets = append(out.Targets, name)
				out.Backups = append(out.Backups, view.All(func(b catalogRow) backupView { return b.backupView }, l.Data.rows)...)
			}
		}
		slices.SortStableFunc(out.Backups, func(a, b backupView) int { return b.TakenAt.Compare(a.TakenAt) })
		out.Backups, out.Count = head(out.Backups, maxBackups), len(out.Backups)
		return out
	}), err
}

// viewBackup takes the groups of the whole target, or nil if only one volume was listed.
func viewBackup(target string, b backup.Backup, groups backup.Groups) backupView {
	out := backupView{ID: b.ID, Target: target, State: string(b.State), TakenAt: b.TakenAt, Data: b.Data}
	out.membership = membership{b.GroupName, b.GroupOmitted > 0 || groups != nil && groups.Partial(b)}
	out.Unchecked = groups == nil && b.GroupID != "" && !out.Partial
	if b.Suspect && b.State == backup.Finished {
		out.State = "suspect"
	}
	return out
}

// catalogView is a page of all backups in one target, also those of deleted volumes and of other
// clusters.
type catalogView struct {
	pageView[catalogRow]
	Target   string    `json:"target"`
	Targets  []string  `json:"targets"`
	ListedAt time.Time `json:"listed_at,omitzero"` // zero: no listing has succeeded yet
	Listing  bool      `json:"listing"`            // a listing is running
}

type catalogRow struct {
	backupView
	VolumeID string `json:"volume_id"`
	Volume   string `json:"volume"`
	Claim    string `json:"claim"`
	Exists   bool   `json:"exists"` // the volume is known to be in this cluster

	text string // see searchable
}

// listing has the backups in a target, newest first.
type listing struct {
	rows        []catalogRow
	at, expires time.Time
	survey      int64 // the time of the leader's last one, before the listing began
}

// A listing is reused for listingReuse times its duration, within these bounds.
const (
	listingReuse                 = 100
	minListingAge, maxListingAge = 30 * time.Second, 5 * time.Minute
)

// listingReader takes TARGET, or TARGET/VOLUME-ID for the backups of one volume. It contacts the
// target only after a failure, when the last listing has expired, or after a survey of the leader,
// which follows every job.
func (s *site) listingReader(key string) reader[listing] {
	target, volumeID, _ := strings.Cut(key, "/")
	var last listing
	return func(ctx context.Context) (listing, error) {
		survey, began := s.status.within(listingTimeout).value().surveyedAt, time.Now()
		if survey == last.survey && began.Before(last.expires) {
			return last, nil
		}
		all, err := s.listBackups(ctx, target, volumeID)
		if last = (listing{}); err != nil {
			return last, err
		}
		var groups backup.Groups
		if volumeID == "" {
			groups = backup.GroupsIn(all)
		}
		last = listing{at: began, survey: survey, expires: time.Now().Add(min(max(listingReuse*time.Since(began), minListingAge), maxListingAge))}
		for _, b := range slices.Backward(all) {
			row := catalogRow{backupView: viewBackup(target, b, groups), VolumeID: b.VolumeID, Volume: b.VolumeName, Claim: b.Claim()}
			row.text = searchable(row.Volume, row.Claim, row.Group, row.State)
			last.rows = append(last.rows, row)
		}
		return last, nil
	}
}

// serveCatalog always has data, so that the user can leave a target that is slow or broken.
func (s *site) serveCatalog(r *http.Request) (reading[catalogView], error) {
	q, err := parseSearch(r.URL.Query())
	if err != nil {
		return reading[catalogView]{}, err
	}
	known := s.inventory.within(listingTimeout).value()
	out := catalogView{Targets: s.targetNames(known)}
	out.Target = cmp.Or(r.URL.Query().Get("target"), out.Targets[0])
	var listed reading[listing]
	if slices.Contains(out.Targets, out.Target) {
		listed = s.catalogs.cacheOf(out.Target).within(listingTimeout)
	} else { // such as an old bookmark
		listed.Error = fmt.Sprintf("%v: the page knows no target %.70q", block.ErrNotFound, out.Target)
	}
	out.ListedAt, out.Listing = listed.value().at, listed.pending
	out.pageView = find(listed.value().rows, q.page, func(b catalogRow) bool { return q.matches(b.text, b.ID) })
	for i, row := range out.Rows {
		out.Rows[i].Exists = known.live[row.VolumeID]
	}
	return reading[catalogView]{Data: &out, ReadAt: listed.ReadAt, Error: listed.Error}, nil
}

// directTarget stands for Config.Backups, whose URL the browser need not know. It is no valid name.
const directTarget = "--target"

// fixedTarget returns the only target, or "" if the command has named none.
func (s *site) fixedTarget() string {
	if s.Backups.URL != "" {
		return directTarget
	}
	return s.Target
}

// targetNames returns the targets that the page shows. The API does not list those of the servers, so
// these are the ones in use, and then the default.
func (s *site) targetNames(known inventory) []string {
	if name := s.fixedTarget(); name != "" {
		return []string{name}
	}
	names := slices.Sorted(maps.Keys(known.targets))
	if !slices.Contains(names, metapb.DefaultBackupTarget) {
		names = append(names, metapb.DefaultBackupTarget)
	}
	return names
}

// targetOf returns the target that a volume follows or is backed up to, if any.
func targetOf(v *metapb.Volume) string {
	if v.Standby() != nil {
		return view.VolumeOf(v).Standby.Target
	}
	ofBackupPolicy := v.GetSchedules().GetBackup().GetTarget()
	return cmp.Or(scheduledTarget(v.GetPolicy()), ofBackupPolicy)
}

// scheduledTarget returns the target of a policy's backup schedule, if it has one.
func scheduledTarget(policy *metapb.Policy) string {
	if policy.GetBackupSchedule() == "" {
		return ""
	}
	return policy.Schedule(metapb.ScheduleKind_SCHEDULE_BACKUP).Target
}

// listBackups returns the backups of one volume or, without an id, of all. It opens Config.Backups
// for each listing, so that the page starts without the repository, and notices its loss.
func (s *site) listBackups(ctx context.Context, name, volumeID string) ([]backup.Backup, error) {
	if name == directTarget {
		opened, err := backup.Open(ctx, s.Backups)
		if err != nil {
			return nil, err
		}
		return opened.List(ctx, volumeID)
	}
	if volumeID != "" {
		volumeID = remote.VolumeIDPrefix + volumeID
	}
	return remote.Target{API: s.Cluster, Name: name}.Find(ctx, volumeID)
}

// inventory is what the lists of events, groups and backups need to know about the cluster. Unlike
// site.volumes, it includes deleted volumes, and does not make the leader work out their health.
type inventory struct {
	began   time.Time         // it may lack volumes that are newer
	claims  map[string]string // by volume id
	live    map[string]bool   // by volume id: it is not deleted
	targets map[string]bool   // that a volume or a backup policy uses
}

func (s *site) readInventory(ctx context.Context) (inventory, error) {
	out := inventory{time.Now(), map[string]string{}, map[string]bool{}, map[string]bool{}}
	for _, deleted := range []bool{false, true} {
		err := apiclient.VolumePages(ctx, s.Cluster, &metapb.ListVolumesRequest{Deleted: deleted, MaxEntries: listingPage}, func(page *metapb.ListVolumesResponse) {
			for _, v := range page.GetVolumes() {
				out.claims[v.GetId()], out.live[v.GetId()] = v.GetClaim().Text(), v.GetDeletion() == nil
				out.targets[targetOf(v)] = true
			}
		})
		if err != nil {
			return inventory{}, err
		}
	}
	r, err := s.Cluster.ListBackupPolicies(ctx, &metapb.ListBackupPoliciesRequest{})
	if err != nil {
		return inventory{}, err
	}
	for _, use := range r.GetPolicies() {
		out.targets[scheduledTarget(use.GetPolicy().GetSettings())] = true
	}
	delete(out.targets, "")
	return out, nil
}
