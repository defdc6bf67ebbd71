package months

import (
	"slices"
	"time"

	"github.com/container-storage-interface/spec/lib/go/csi"
)

// snapshotOf is the model of a snapshot that is taken now.
func snapshotOf(v *volume, name string) *volume {
	return &volume{name: name, source: v, content: v.content, padded: v.padded}
}

func (w *world) snapshot(v *volume) *volume {
	s := snapshotOf(v, w.newName(v.name+"-s"))
	if v.claim != "" {
		w.must(w.rpc("Controller/CreateSnapshot", &csi.CreateSnapshotRequest{Name: s.name, SourceVolumeId: v.id}, new(csi.CreateSnapshotResponse)))
	} else {
		w.do("snapshot create", v.name, s.name)
	}
	w.adopt(s)
	return s
}

func (w *world) retireSnapshot(s *volume) {
	w.verify(s)
	w.deleteSnapshot(s)
}

func (w *world) deleteSnapshot(s *volume) {
	if s.source.claim != "" {
		w.must(w.rpc("Controller/DeleteSnapshot", &csi.DeleteSnapshotRequest{SnapshotId: s.id}, new(csi.DeleteSnapshotResponse)))
	} else {
		w.do("snapshot delete", s.name, "--if-exists")
	}
	w.forget(s)
	w.look()
}

// damage changes a little or much of a volume.
func (w *world) damage(v *volume) {
	[]func(*volume){w.update, w.rewrite, w.trim}[w.random.IntN(3)](v)
}

func (w *world) revert(v *volume) {
	s := w.pick(func(s *volume) bool { return s.source == v })
	if s == nil {
		s = w.snapshot(v)
	}
	defer hold(v, s)()
	w.damage(v)
	w.detach(v)
	if w.oneIn(2) {
		w.snapshot(v) // as the manual recommends
	}
	began := time.Now()
	next, cost := w.rewritten(v, s.content, sameStore)
	if !slices.Equal(w.seen.find(v.id).inSync, w.seen.find(s.id).disks) {
		cost = stored(v.padded, next) // the volume starts on the snapshot's disks
	}
	if v.padded || w.seen.find(v.id).misplaced() { // it may get its own copy; see server/image/SNAPSHOTS.md
		next, _ = w.rewritten(v, s.content, bothHoles)
	}
	if cost > 0 && len(w.seen.lineage(v.id)) > 3 { // admission adds up the changes of later snapshots
		cost = s.footprint()
	}
	if w.obtain(w.cli("snapshot revert", v.name, s.name, "--yes", v.name), want{bytes: cost, beside: s}) {
		v.changed(next, began)
	}
	w.verify(v)
}

// cloneOf is the model of a clone that inherits its policy.
func (w *world) cloneOf(source *volume, name string) *volume {
	policy := w.seen.find(source.id).Wanted()
	return &volume{
		name: name, content: source.content, clone: true, padded: source.padded || policy.GetPreallocate(),
		replicas: int(policy.GetReplicas()), preallocated: policy.GetPreallocate(),
	}
}

// cloneSpace is what a clone needs: it starts on the disks of its source.
func (w *world) cloneSpace(v, source *volume) want {
	missing := v.replicas - len(those(w.seen.find(source.id).disks, (*disk).accepts))
	return want{bytes: v.footprint(), beside: source, servers: max(0, missing), without: source}
}

// clone returns nil if the clone is refused.
func (w *world) clone(source *volume, byCSI bool) *volume {
	v := w.cloneOf(source, w.newName("clone"))
	v.preallocated = v.preallocated && w.oneIn(2)
	c := w.cli("volume create", v.policy(v.name, "--from", source.name)...)
	if byCSI {
		v.claim = v.name
		request := claimRequest(v)
		request.VolumeContentSource = contentSource(source)
		c = w.createClaim(request)
	}
	if !w.obtain(c, w.cloneSpace(v, source)) {
		return nil
	}
	w.adopt(v)
	w.verify(v)
	return v
}

// moveData is three nights of a data mover such as Velero's.
func (w *world) moveData(v *volume) {
	defer hold(v)()
	for range 3 {
		s := w.snapshot(v)
		clone := w.clone(s, true)
		w.deleteSnapshot(s)
		if clone == nil {
			return
		}
		w.delete(clone)
		w.update(v)
	}
}

// pair returns two volumes for a group snapshot, or nil.
func (w *world) pair() []*volume {
	a := w.pick(isVolume)
	if b := w.pick(func(v *volume) bool { return isVolume(v) && v != a }); b != nil {
		return []*volume{a, b}
	}
	return nil
}

// useGroup adds the members of a group snapshot to the model, changes their volumes, and checks
// them. Then it calls end, which must delete the group.
func (w *world) useGroup(members []*volume, end func()) {
	for _, s := range members {
		defer hold(s, s.source)()
		w.adopt(s)
	}
	for _, s := range members {
		w.update(s.source)
		w.verify(s)
	}
	end()
	for _, s := range members {
		w.forget(s)
	}
}

func (w *world) groupByCLI() {
	pair, name := w.pair(), w.newName("group")
	if pair == nil {
		return
	}
	w.do("snapshot group create", name, pair[0].name, pair[1].name)
	members := []*volume{snapshotOf(pair[0], name+"-"+pair[0].name), snapshotOf(pair[1], name+"-"+pair[1].name)}
	w.useGroup(members, func() {
		w.restoreGroup(name, members)
		w.must(w.advised(w.refused(w.cli("snapshot delete", members[0].name)), "snapshot group delete"), "not_found")
	})
}

func (w *world) restoreGroup(name string, members []*volume) {
	prefix := w.newName("r") + "-"
	var clones []*volume
	var n want
	for _, s := range members {
		v := w.cloneOf(s, prefix+s.source.name)
		clones, n.bytes = append(clones, v), n.bytes+v.footprint()
	}
	for i, s := range members { // the members may share disks, so each needs room for all
		if total := n.bytes; w.obstacle(n) == nil {
			n = w.cloneSpace(clones[i], s)
			n.bytes = total
		}
	}
	if w.ask(w.cli("snapshot group restore", name, "--prefix", prefix), n) == nil {
		for _, v := range clones {
			w.adopt(v)
			w.verify(v)
		}
	}
}

func (w *world) groupByCSI() {
	pair := w.pair()
	if pair == nil {
		return
	}
	var created csi.CreateVolumeGroupSnapshotResponse
	request := &csi.CreateVolumeGroupSnapshotRequest{Name: w.newName("group"), SourceVolumeIds: []string{pair[0].id, pair[1].id}}
	w.must(w.rpc("GroupController/CreateVolumeGroupSnapshot", request, &created))
	deletion := &csi.DeleteVolumeGroupSnapshotRequest{GroupSnapshotId: created.GetGroupSnapshot().GetGroupSnapshotId()}
	var members []*volume
	for _, taken := range created.GetGroupSnapshot().GetSnapshots() {
		s := snapshotOf(w.known[taken.GetSourceVolumeId()], request.GetName())
		s.id = taken.GetSnapshotId()
		members, deletion.SnapshotIds = append(members, s), append(deletion.SnapshotIds, s.id)
	}
	w.useGroup(members, func() {
		w.must(w.rpc("GroupController/DeleteVolumeGroupSnapshot", deletion, new(csi.DeleteVolumeGroupSnapshotResponse)))
	})
}
