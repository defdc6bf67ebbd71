package months

import (
	"cmp"
	"slices"
)

// mostVolumes bounds the cost of the backup policy.
const mostVolumes = 10

// steer is what users do about space: they delete data when live data fills a disk, and add some
// when a disk has plenty of room. They never clear away reclaimable data.
func (w *world) steer() {
	w.look()
	w.keepBelow(high)
	if volumes := w.usable(isVolume); len(volumes) > mostVolumes {
		w.delete(slices.MinFunc(volumes, func(a, b *volume) int { return cmp.Compare(a.footprint(), b.footprint()) }))
	}
	d := oneOf(w, those(w.disks, func(d *disk) bool { return d.accepts() && d.used() < d.bytes(low) && w.room(d, high) > 20*mib })...)
	if d == nil {
		return
	}
	if v := w.pick(func(v *volume) bool {
		return isVolume(v) && w.seen.find(v.id).on(d) && min(v.size()-v.footprint(), w.room(w.tightest(v), high)) > 10*mib
	}); v != nil {
		w.load(v)
		return
	}
	v := w.newVolume(w.between(20*mib, min(diskSize/2, w.room(d, high))))
	for v.replicas > 1 && w.obstacle(want{bytes: v.size(), servers: v.replicas}) != nil {
		v.replicas--
	}
	w.provision(v, d.node.Rack)
	w.keepBelow(high)
	w.demand = 0
}

func (w *world) keepBelow(level float64) {
	for _, d := range those(w.disks, (*disk).works) {
		for w.room(d, level) < 0 && w.deleteFrom(d, nil) {
		}
	}
}

// makeRoom deletes data until the model has room for a command, and reports whether it has.
func (w *world) makeRoom(n want) bool {
	for d := w.obstacle(n); d != nil; d = w.obstacle(n) {
		if !w.deleteFrom(d, cmp.Or(n.beside, n.without)) {
			return false
		}
	}
	return true
}

// deleteFrom deletes some live data of a disk, and reports whether there was any. It spares one
// volume or snapshot, and those that the current operation holds.
func (w *world) deleteFrom(d *disk, spared *volume) bool {
	if d.foreign > 0 {
		w.removeForeignFile(d)
		return true
	}
	o := oneOf(w, those(w.seen.liveObjects(), func(o *object) bool {
		v := w.known[o.GetId()]
		if v == nil {
			return o.on(d) && o.GetSnapshot() && !w.seen.find(o.owner()).Loading()
		}
		return o.on(d) && o.available() && v != spared && !v.neighbour && v.holds == 0
	})...)
	if o != nil {
		w.Note("making room on %v", d)
		w.deleteObject(o)
	}
	return o != nil
}

// hold keeps deleteFrom away from volumes that an operation still needs.
func hold(volumes ...*volume) (release func()) {
	add := func(n int) {
		for _, v := range volumes {
			v.holds += n
		}
	}
	add(1)
	return func() { add(-1) }
}

func (w *world) deleteObject(o *object) {
	switch v := w.known[o.GetId()]; {
	case v == nil:
		w.do("snapshot delete", o.GetName(), "--if-exists")
		w.look()
	case isSnapshot(v):
		w.deleteSnapshot(v)
	default:
		w.delete(v)
	}
}

// heal waits until all live data has its replicas. Where the model has no room, it deletes data.
func (w *world) heal() {
	for {
		w.await(finishes, w.workIsDone)
		o := oneOf(w, those(w.seen.liveObjects(), (*object).misplaced)...)
		if o == nil {
			return
		}
		d := oneOf(w, those(w.disks, func(d *disk) bool { return d.accepts() && !slices.Contains(o.inSync, d) })...)
		if d == nil || !w.deleteFrom(d, nil) && !w.known[o.owner()].neighbour {
			w.deleteObject(o)
		}
	}
}

// makeRoomInRacks lets volumes return to the racks that they prefer. A family returns together.
func (w *world) makeRoomInRacks() {
	for _, o := range w.seen.liveObjects() {
		for _, d := range w.disks {
			away := func(other *object) bool {
				return other.family() == o.family() && other.GetRack() == d.node.Rack && !other.on(d)
			}
			if away(o) && !w.moveFits(d, w.need(those(w.seen.liveObjects(), away))) {
				if !w.deleteFrom(d, nil) {
					w.deleteObject(o)
				}
				return
			}
		}
	}
}
