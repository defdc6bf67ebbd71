package months

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Levels of a disk, as fractions of its capacity. They are the test's own, so that a change of the
// product's marks cannot excuse itself.
const (
	low      = 0.65 // below this use, users add data
	roomy    = 0.85 // work that keeps live data below this must be accepted and finish
	high     = 0.92 // users keep their live data below this
	overfull = 0.96 // above this much live data, a write may wait
)

// What a disk may store besides data.
const (
	diskOverhead     = 6 * mib // the ballast, and the growth of the file system's own blocks
	volumeOverhead   = mib / 2 // indexes and checksums
	snapshotOverhead = 5 * mib // the working space of a volume that has snapshots
)

// sight is one look at the cluster. The cluster says where the replicas are, and the model how much
// space they need. That is an upper bound, because it counts clones as full copies.
type sight struct {
	at      time.Time
	status  *metapb.GetStatusResponse
	objects []*object // by name
	online  map[*disk]bool
	live    map[*disk]int64 // what users have not given up
	total   map[*disk]int64 // with deleted volumes and the snapshots of backups
}

// object is a listed volume or snapshot.
type object struct {
	*metapb.Volume
	details *metapb.GetVolumeResponse
	disks   []*disk // of its replicas
	inSync  []*disk
	target  *disk // of its move, if any
}

// owner returns the id of the volume, or of the snapshot's volume.
func (o *object) owner() string {
	if o.GetSnapshot() {
		return o.GetSource().GetVolumeId()
	}
	return o.GetId()
}

func (o *object) family() string { return cmp.Or(o.GetFamily(), o.GetId()) }

func (o *object) on(d *disk) bool { return o.target == d || slices.Contains(o.disks, d) }

func (o *object) available() bool {
	return len(o.disks) == 0 || slices.ContainsFunc(o.inSync, (*disk).works)
}

func (o *object) scheduled() bool {
	return o.GetSchedules().GetMadeBy() != metapb.ScheduleKind_SCHEDULE_KIND_UNSPECIFIED
}

func (o *object) ofBackup() bool {
	return o.GetSchedules().GetMadeBy() == metapb.ScheduleKind_SCHEDULE_BACKUP || strings.HasPrefix(o.GetName(), "backup-")
}

// find takes an id or a name. If it is not listed, the result has no Volume.
func (s *sight) find(key string) *object {
	for _, o := range s.objects {
		if o.GetId() == key || o.GetName() == key {
			return o
		}
	}
	return new(object)
}

func (s *sight) reclaimable(o *object) bool {
	return o.GetDeletion() != nil || o.ofBackup() || o.scheduled() && s.find(o.owner()).GetDeletion() != nil
}

func (s *sight) liveObjects() []*object {
	return those(s.objects, func(o *object) bool { return !s.reclaimable(o) })
}

// lineage returns a volume and its snapshots, as far as they are live.
func (s *sight) lineage(id string) []*object {
	return those(s.liveObjects(), func(o *object) bool { return o.owner() == id })
}

// look updates w.seen, and checks the rules that hold at all times.
func (w *world) look() {
	for began := time.Now(); ; w.Pass(tick) {
		w.Must(w.noServerEnded())
		now, err := w.survey()
		if err == nil {
			before := w.seen
			w.seen = now
			w.Must(w.noNeighbourWaits())
			w.Must(w.allIsWellIsTrue())
			w.record(w.deletedVolumesStay(before))
			return
		}
		if time.Since(began) > workLimit {
			w.Must(serversRun.broken("the metadata service does not answer: %v", err))
		}
	}
}

func (w *world) survey() (s sight, err error) {
	ctx, cancel := context.WithTimeout(w.Ctx, 10*time.Second)
	defer cancel()
	s = sight{at: time.Now(), live: map[*disk]int64{}, total: map[*disk]int64{}}
	if s.online, err = w.listDisks(ctx); err != nil {
		return s, err
	}
	if s.objects, err = w.listObjects(ctx); err != nil {
		return s, err
	}
	for _, d := range w.disks {
		here := func(o *object) bool { return o.on(d) }
		s.live[d] = diskOverhead + d.empty + d.foreign + w.need(those(s.liveObjects(), here))
		s.total[d] = diskOverhead + d.empty + d.foreign + w.need(those(s.objects, here))
	}
	s.status, err = w.api.GetStatus(ctx, &metapb.GetStatusRequest{})
	return s, err
}

// listDisks also learns the ids and capacities of new disks.
func (w *world) listDisks(ctx context.Context) (online map[*disk]bool, err error) {
	nodes, err := w.api.ListNodes(ctx, &metapb.ListNodesRequest{})
	if err != nil {
		return nil, err
	}
	disks, err := w.api.ListDisks(ctx, &metapb.ListDisksRequest{})
	online = map[*disk]bool{}
	for _, listed := range disks.GetDisks() {
		up := slices.ContainsFunc(nodes.GetNodes(), func(n *metapb.Node) bool { return n.GetName() == listed.GetNode() && n.GetUp() })
		for _, d := range w.disks {
			if d.path == listed.GetPath() {
				d.id, d.capacity = listed.GetId(), max(d.capacity, listed.GetCapacity())
				d.account = disks.GetSpaces()[d.id]
				online[d] = up && listed.GetState() != metapb.Disk_FAILED
			}
		}
	}
	return online, err
}

func (w *world) listObjects(ctx context.Context) (all []*object, err error) {
	// In this order, a volume that is being undeleted is in at least one list.
	for _, kind := range []*metapb.ListVolumesRequest{{Deleted: true}, {}, {Snapshots: true}} {
		list, err := apiclient.ListVolumes(ctx, w.api, kind)
		if err != nil {
			return nil, err
		}
		for _, v := range list {
			details, err := w.api.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: v.GetId()}, OrDeleted: true})
			if err == nil {
				all = append(all, w.locate(details))
			} else if !errors.Is(err, block.ErrNotFound) {
				return nil, err
			}
		}
	}
	slices.SortFunc(all, func(a, b *object) int { return cmp.Compare(a.GetName(), b.GetName()) })
	return all, nil
}

func (w *world) locate(details *metapb.GetVolumeResponse) *object {
	o := &object{Volume: details.GetVolume(), details: details}
	for _, d := range w.disks {
		if d.id != "" && d.id == details.GetMove().GetToDisk() {
			o.target = d
		}
		for i, m := range details.GetReplicas() {
			if m.GetDiskId() == d.id && details.GetPlaces()[i].GetExtentGroups() > 0 {
				o.disks = append(o.disks, d)
				if m.GetState() == metapb.Replica_IN {
					o.inSync = append(o.inSync, d)
				}
			}
		}
	}
	return o
}

// need returns the most space that one replica of each object may take on one disk.
func (w *world) need(objects []*object) (total int64) {
	states := map[*volume][]content{}
	for _, o := range objects {
		switch v, owner := w.known[o.GetId()], w.known[o.owner()]; {
		case owner == nil: // the command that creates it has not returned
		case v == owner:
			states[owner] = slices.Insert(states[owner], 0, v.content)
		case v != nil:
			states[owner] = append(states[owner], v.content)
		default:
			taken := time.Unix(0, cmp.Or(o.GetSource().GetTakenAt(), time.Now().UnixNano()))
			states[owner] = append(states[owner], owner.statesAt(taken)...)
		}
	}
	for owner, list := range states {
		total += stored(owner.padded, list...) + volumeOverhead
		if len(list) > 1 {
			total += snapshotOverhead
		}
	}
	return total
}

// room returns how much live data a disk can take below a level.
func (w *world) room(d *disk, level float64) int64 { return d.bytes(level) - w.seen.live[d] }

// tightest returns the disk of a volume with the least room, or nil if it has none.
func (w *world) tightest(v *volume) (tightest *disk) {
	for _, d := range those(w.disks, w.seen.find(v.id).on) {
		if tightest == nil || w.room(d, high) < w.room(tightest, high) {
			tightest = d
		}
	}
	return tightest
}

// want is the space that a command asks for.
type want struct {
	bytes   int64
	beside  *volume // on each disk of this volume
	servers int     // and on this many servers,
	without *volume // which do not have this volume
}

// obstacle returns a disk that lacks the room for a command, or nil if the command must fit.
func (w *world) obstacle(n want) *disk {
	if n.beside != nil {
		if d := w.tightest(n.beside); d != nil && w.room(d, roomy) < n.bytes {
			return d
		}
	}
	disks := those(w.disks, func(d *disk) bool {
		return d.accepts() && (n.without == nil || !slices.Contains(w.seen.find(n.without.id).disks, d))
	})
	slices.SortStableFunc(disks, func(a, b *disk) int { return cmp.Compare(w.room(b, roomy), w.room(a, roomy)) })
	for _, d := range disks[:min(n.servers, len(disks))] {
		if w.room(d, roomy) < n.bytes {
			return d
		}
	}
	return nil
}

// describeDisks lists what each disk holds, in MiB. Reclaimable data is in parentheses.
func (w *world) describeDisks() string {
	var text strings.Builder
	for _, d := range those(w.disks, func(d *disk) bool { return d.id != "" }) {
		fmt.Fprintf(&text, "\n  %v (%.8s, accepts data: %t) uses %d of %d MiB, counted as %d live, %d reserved and %d reclaimable; "+
			"the model has %d live and %d in all: foreign=%d",
			d, d.id, d.accepts(), d.used()/mib, d.capacity/mib,
			d.account.GetLive()/mib, d.account.GetReserved()/mib, d.account.GetReclaimable()/mib, w.seen.live[d]/mib, w.seen.total[d]/mib, d.foreign/mib)
		for _, o := range those(w.seen.objects, func(o *object) bool { return o.on(d) }) {
			entry := fmt.Sprintf("%.24s=%d", o.GetName(), w.need([]*object{o})/mib)
			if !slices.Contains(o.inSync, d) {
				entry += ",out"
			}
			if w.seen.reclaimable(o) {
				entry = "(" + entry + ")"
			}
			text.WriteString(" " + entry)
		}
	}
	return text.String()
}
