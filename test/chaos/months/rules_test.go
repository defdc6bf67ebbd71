package months

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"os/exec"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/test/internal/rig"
)

// rule is a promise that holds whatever the operations are.
type rule string

const (
	exact         rule = "the data equals the model"
	serversRun    rule = "no server ends"
	unblocked     rule = "only live data blocks a write"
	finishes      rule = "an accepted operation finishes"
	justified     rule = "a refusal has a reason"
	harmless      rule = "a refusal changes nothing"
	helpful       rule = "advice works"
	frugal        rule = "space in use stays near the model's"
	undoable      rule = "a deleted volume stays until its space is needed"
	truthful      rule = `"All is well" is true`
	vouched       rule = "a volume that is called restorable restores"
	oneRepository rule = "a target has one repository"
)

const (
	tick = 500 * time.Millisecond
	// waitLimit is the manual's limit for a request when a server crashes.
	waitLimit = 20 * time.Second
	// staleLimit is how long the cluster may act on outdated figures.
	staleLimit = 15 * time.Second
	// workLimit is for a command or background work, neither of which copies more than a few disks.
	// It allows for the minute that a move or a resync pauses after it has run out of space.
	workLimit = 90 * time.Second
	// spaceTolerance is by how much a disk may exceed the model for longer than that.
	spaceTolerance = 0.05
)

type violation struct {
	rule rule
	what string
}

func (v *violation) Error() string { return fmt.Sprintf("BROKEN RULE: %s: %s", v.rule, v.what) }

func (r rule) broken(format string, args ...any) error {
	return &violation{r, fmt.Sprintf(format, args...)}
}

// record fails the test if there is an error. Unlike Must, it lets the cluster live on.
func (w *world) record(err error) {
	if err != nil {
		w.Note("%v", err)
		w.noteState()
		w.t.Errorf("%v\nat %s, during: %s%s\n%s", err, time.Now().UTC().Format(time.TimeOnly),
			strings.Join(w.doing, " > "), w.describeDisks(), repeat(*seedFlag))
	}
}

// noteState writes the volumes' records and the sizes of the disks' files to the journal.
func (w *world) noteState() {
	for _, o := range w.seen.objects {
		w.Note("state of %s: %v", o.GetName(), o.details)
	}
	for _, d := range those(w.disks, (*disk).works) {
		files, _ := exec.Command("du", "--all", "--threshold=256K", d.path).Output() // some may vanish
		w.Note("KiB on %v:\n%s", d, files)
	}
}

// await looks at the cluster until check returns nil.
func (w *world) await(r rule, check func() error) {
	for began := time.Now(); ; w.Pass(tick) {
		w.look()
		err := check()
		if err == nil {
			return
		}
		if time.Since(began) > workLimit {
			w.Must(r.broken("after %v, %v", workLimit, err))
		}
	}
}

// lasts returns for how long every call with this key has found its condition true.
func (w *world) lasts(key string, condition bool) time.Duration {
	if !condition {
		delete(w.since, key)
		return 0
	}
	w.since[key] = cmp.Or(w.since[key], time.Now())
	return time.Since(w.since[key])
}

func (w *world) noServerEnded() error {
	for _, n := range w.nodes {
		select {
		case <-n.Exited():
			if !n.stopped {
				return serversRun.broken("%s has exited: see %[1]s.log", n.Node)
			}
		default:
		}
	}
	return nil
}

// excuse returns a disk of the volume that live data fills, or nil if its writes must not wait.
func (w *world) excuse(v *volume) *disk {
	if d := w.tightest(v); d != nil && w.room(d, overfull) < 0 {
		return d
	}
	return nil
}

func (w *world) noNeighbourWaits() error {
	for _, n := range w.neighbours {
		unexcused := w.lasts(n.name, w.excuse(n.volume) == nil && w.seen.find(n.id).available())
		if min(unexcused, n.waiting()) > waitLimit {
			return unblocked.broken("a write to %s has waited for %v", n.name, n.waiting())
		}
	}
	return nil
}

func (s *sight) allIsWell() bool { return len(s.status.GetCauses())+len(s.status.GetConditions()) == 0 }

func (w *world) allIsWellIsTrue() error {
	var problems []string
	for _, d := range w.disks {
		if !d.works() || d.capacity > 0 && d.used() >= d.capacity {
			problems = append(problems, fmt.Sprintf("disk %v is unusable or full", d))
		}
	}
	for _, o := range w.seen.liveObjects() {
		if o.misplaced() {
			problems = append(problems, o.GetName()+" lacks a replica on a disk that stays")
		}
	}
	for _, n := range w.neighbours {
		if n.waiting() > 2*time.Second {
			problems = append(problems, "writes to "+n.name+" wait")
		}
	}
	if w.lasts("untrue", w.seen.allIsWell() && problems != nil) > waitLimit {
		return truthful.broken("%s", strings.Join(problems, "; "))
	}
	return nil
}

// deletedVolumesStay forgets the deleted volumes that the cluster has purged. Before its time, it
// may purge one only if each disk that had it needed space, or for a clone, any of them. A dead disk
// needs none.
func (w *world) deletedVolumesStay(before sight) (err error) {
	for _, d := range w.disks {
		moving := slices.ContainsFunc(w.seen.liveObjects(), func(o *object) bool {
			return o.misplaced() || o.details.GetMove().GetUrgent() || o.GetRack() == d.node.Rack && !slices.Contains(o.disks, d)
		})
		if moving || !d.accepts() || max(d.used(), before.total[d], w.seen.total[d])+w.demand > d.bytes(roomy) {
			d.neededAt = time.Now()
		}
	}
	for _, v := range those(w.volumes, isDeleted) {
		if o := w.seen.find(v.id); o.Volume != nil {
			if v.clone { // it may be kept for less than the retention period
				v.keptUntil = time.Unix(0, o.GetDeletion().GetPurgeAt())
			}
			continue
		}
		w.forget(v)
		w.Note("the cluster has purged %s", v.name)
		idle := those(before.find(v.id).inSync, func(d *disk) bool { return before.at.Sub(d.neededAt) > staleLimit })
		excused := len(idle) == 0 || v.clone && len(idle) < len(before.find(v.id).disks)
		if on := before.find(v.id).inSync; len(on) > 0 && !slices.ContainsFunc(on, func(d *disk) bool { return !d.dead }) {
			idle, excused = on, excused && before.online[on[0]]
		}
		if left := time.Until(v.keptUntil); left > 0 && !excused {
			err = errors.Join(err, undoable.broken("%s is purged %v early, although %v needed no room", v.name, left.Round(time.Second), idle))
		}
	}
	return err
}

// listsMatch compares the cluster's volumes and snapshots with the model, between two commands.
func (w *world) listsMatch() error {
	for _, v := range w.volumes {
		o := w.seen.find(v.id)
		switch {
		case o.Volume == nil:
			return fmt.Errorf("%s is gone", v.name)
		case o.Loading() || o.GetSource().GetPending() || o.GetRevert().GetPending():
			return fmt.Errorf("%s is unfinished: %v", v.name, o.Volume)
		case o.GetWantedSize() != v.size(), (o.GetDeletion() != nil) != v.deleted,
			v.source == nil && !v.deleted && (int(o.Wanted().GetReplicas()) != v.replicas || o.Preallocated() != v.preallocated):
			return fmt.Errorf("%s should have %d bytes and %d replicas (preallocated: %t, deleted: %t), but is %v",
				v.name, v.size(), v.replicas, v.preallocated, v.deleted, o.Volume)
		}
	}
	for _, o := range w.seen.liveObjects() {
		owner := w.known[o.owner()]
		automatic := o.scheduled() || o.GetSnapshot() && owner != nil && owner.standby
		if !automatic && !slices.Contains(w.volumes, w.known[o.GetId()]) {
			return fmt.Errorf("%s should not exist: %v", o.GetName(), o.Volume)
		}
	}
	return nil
}

// mayStay reports whether a replica on the disk counts towards the object's policy.
func (o *object) mayStay(d *disk) bool {
	return d.works() && !d.draining && !(d.node.vacated && o.Wanted().GetReplicas() == 1)
}

func (o *object) misplaced() bool {
	return len(o.disks) > 0 && len(those(o.inSync, o.mayStay)) < int(o.Wanted().GetReplicas())
}

func (o *object) awaitsMove() bool { return o.target != nil || o.available() && o.misplaced() }

// workIsDone returns an error while background work is left for which the model has room: a resync,
// a rebuild, a drain, a policy change or a preallocation.
func (w *world) workIsDone() error {
	for _, o := range those(w.seen.liveObjects(), (*object).available) {
		cramped := slices.ContainsFunc(o.disks, func(d *disk) bool { return !d.works() || w.room(d, roomy) < 0 })
		switch p := o.details.GetPreallocation(); {
		case o.misplaced():
			if d := w.placeFor(o); d != nil {
				return fmt.Errorf("%s wants %d replicas and is in sync on %v, although %v has room", o.GetName(), o.Wanted().GetReplicas(), o.inSync, d)
			}
		case cramped || len(o.disks) == 0:
		case len(o.disks) > int(o.Wanted().GetReplicas()):
			return fmt.Errorf("%s has a surplus replica among %v", o.GetName(), o.disks)
		case p.GetReserved() < p.GetTotal() && !w.lendsBlocks(o):
			return fmt.Errorf("%s has reserved %d of %d bytes", o.GetName(), p.GetReserved(), p.GetTotal())
		}
	}
	return nil
}

// lendsBlocks reports whether a volume has a thin or deleted clone among its relatives. The manual
// lets a preallocated volume share blocks with one for a day, and with the snapshots that precede
// its last revert.
func (w *world) lendsBlocks(o *object) bool {
	return slices.ContainsFunc(w.seen.objects, func(other *object) bool {
		if other.GetSnapshot() {
			return other.owner() == o.GetId() && other.GetCreatedAt() < o.GetRevert().GetRequestedAt() &&
				slices.ContainsFunc(o.disks, func(d *disk) bool { return strings.Contains(d.path, "xfs") })
		}
		related := other.GetFamily() == o.family()
		return related && (!other.Preallocated() || other.GetDeletion() != nil)
	})
}

// placeFor returns a disk that could hold a missing replica with its snapshots, or nil.
func (w *world) placeFor(o *object) *disk {
	staying, lineage := those(o.disks, o.mayStay), w.seen.lineage(o.owner())
	for _, d := range those(w.disks, (*disk).accepts) {
		taken := slices.ContainsFunc(staying, func(other *disk) bool { return other.node == d.node })
		resync := slices.Contains(staying, d) && !slices.Contains(o.inSync, d)
		arrived := w.need(those(lineage, func(o *object) bool { return o.on(d) }))
		if (resync || !taken && len(staying) < int(o.Wanted().GetReplicas())) && w.moveFits(d, w.need(lineage)-arrived) {
			return d
		}
	}
	return nil
}

// moveFits allows for the eighth that the planner adds on a disk where the volume has lacked space.
func (w *world) moveFits(d *disk, bytes int64) bool {
	return w.room(d, roomy) >= bytes && w.room(d, roomy+0.03) >= bytes+bytes/8
}

func (w *world) spaceIsNearModel() error {
	for _, d := range those(w.disks, (*disk).works) {
		if excess := d.used() - w.seen.total[d]; excess > d.bytes(spaceTolerance) {
			return fmt.Errorf("%v uses %d MiB more than the model", d, excess/mib)
		}
	}
	return nil
}

// replicasMatch reads the in-sync replicas from the disks. A move can make it fail for a moment.
func (w *world) replicasMatch(v *volume) error {
	data := make([]byte, v.size())
	for _, d := range those(w.seen.find(v.id).inSync, (*disk).works) {
		clear(data)
		if err := cmp.Or(rig.ReadReplica(d.path, v.id, data, 0), v.compare(bytes.NewReader(data))); err != nil {
			return fmt.Errorf("the replica of %s on %v: %w", v.name, d, err)
		}
	}
	return nil
}

// audit checks the rules that need the background work to finish.
func (w *world) audit() {
	w.await(finishes, w.workIsDone)
	w.await(frugal, w.spaceIsNearModel)
	if v := w.pick(isLive); v != nil {
		w.await(exact, func() error { return w.replicasMatch(v) })
	}
	on(isVolume, func(w *world, v *volume) { w.expectRestorable(v) })(w)
}

// finalAudit checks all data. Once the disks have room, the status must also become clean.
func (w *world) finalAudit() {
	w.audit()
	for _, v := range w.usable(isLive) {
		w.await(exact, func() error { return w.replicasMatch(v) })
	}
	w.expectRestorable(w.usable(isVolume)...)
	w.heal()
	w.await(finishes, func() error {
		w.keepBelow(roomy)
		w.makeRoomInRacks()
		if !w.seen.allIsWell() {
			return fmt.Errorf("the disks work and have room, but the status has %v", w.seen.status.GetCauses())
		}
		return nil
	})
}
