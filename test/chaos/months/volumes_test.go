package months

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// newVolume draws the policy of an empty volume, and whether it is a claim.
func (w *world) newVolume(size int64) *volume {
	v := &volume{name: w.newName("v"), content: make(content, size/pageSize), replicas: 1 + w.random.IntN(3), preallocated: w.oneIn(3)}
	v.padded = v.preallocated
	if w.oneIn(2) {
		v.claim = v.name
	}
	return v
}

// policy returns the flags of a new volume, after the given arguments.
func (v *volume) policy(args ...string) []string {
	return append(args, fmt.Sprint("--replicas=", v.replicas), fmt.Sprint("--preallocate=", v.preallocated))
}

// anywhere is the space of a new volume.
func (v *volume) anywhere() want { return want{bytes: v.footprint(), servers: v.replicas} }

// adopt adds a volume or snapshot that a command has created to the model.
func (w *world) adopt(v *volume) {
	w.look()
	if v.id = w.seen.find(cmp.Or(v.id, v.name)).GetId(); v.id == "" {
		w.Must(finishes.broken("%s was created, but is not listed", v.name))
	}
	v.name = w.seen.find(v.id).GetName()
	w.Note("%s is %s", v.name, v.id)
	v.changed(v.content, time.Time{})
	w.volumes, w.known[v.id] = append(w.volumes, v), v
}

func (w *world) create() {
	w.provision(w.newVolume(w.between(4*mib, diskSize/2)), oneOf(w, w.nodes...).Rack)
}

// provision creates an empty volume, preferably in a rack, and fills it.
func (w *world) provision(v *volume, rack string) {
	c := w.cli("volume create", v.policy(v.name, fmt.Sprint("--size=", v.size()), "--rack", rack)...)
	if v.claim != "" {
		request := claimRequest(v)
		request.AccessibilityRequirements = &csi.TopologyRequirement{
			Preferred: []*csi.Topology{{Segments: map[string]string{"topology.gabion.dev/rack": rack}}},
		}
		c = w.createClaim(request)
	}
	if w.obtain(c, v.anywhere()) {
		w.adopt(v)
		w.write(v, w.stretch(v.content, mib))
		w.load(v)
	}
}

// recreate replaces a volume by an empty one of its kind.
func (w *world) recreate(old *volume) {
	w.delete(old)
	v := w.newVolume(old.size())
	v.replicas, v.preallocated, v.padded = old.replicas, old.preallocated, old.preallocated
	w.provision(v, oneOf(w, w.nodes...).Rack)
}

func (w *world) delete(v *volume) {
	w.detach(v)
	if v.keptUntil = time.Now(); !v.clone {
		v.keptUntil = v.keptUntil.Add(retention)
	}
	if v.claim != "" {
		w.must(w.rpc("Controller/DeleteVolume", &csi.DeleteVolumeRequest{VolumeId: v.id}, new(csi.DeleteVolumeResponse)))
	} else {
		w.do("volume delete", v.name, "--if-exists")
	}
	v.deleted = true
	w.look()
}

func (w *world) deleteByMistake(v *volume) {
	w.delete(v)
	w.Pass(2 * time.Second) // until the user notices
	w.undelete(v)
}

// undelete leaves it to deletedVolumesStay to judge a volume that is gone.
func (w *world) undelete(v *volume) {
	w.look() // the undelete's own demand excuses no earlier purge
	w.demand = v.footprint()
	_, err := w.try(w.cli("volume undelete", v.id))
	if w.look(); w.seen.find(v.id).Volume == nil {
		return
	}
	if err != nil && (w.seen.find(v.id).available() || w.seen.find(v.id).GetDeletion() != nil) {
		w.Must(justified.broken("%v", err))
	}
	v.deleted = false
	if v.claim != "" {
		v.name = w.newName("v")
		w.must(w.createClaim(claimRequest(v)))
	}
	if o := w.seen.find(v.id); o.available() {
		if v.claim == "" && o.GetBinding() == metapb.Volume_AWAITS_CLAIM { // a restore gave it its source's claim
			w.do("volume assign", v.id, "--undo")
		}
		w.verify(v)
	}
}

// assign gives a volume without a claim to a new one.
func (w *world) assign(v *volume) {
	if v.claim != "" {
		return
	}
	w.detach(v)
	v.name = w.newName("v")
	v.claim = v.name
	w.do("volume assign", v.id, namespace+"/"+v.claim)
	w.must(w.createClaim(claimRequest(v)))
	if w.look(); w.seen.find(v.name).GetId() != v.id {
		w.Must(finishes.broken("the claim %s did not get the volume %s that waited for it", v.claim, v.id))
	}
}

func (w *world) purge(v *volume) {
	v.clone, v.keptUntil = false, time.Time{}
	w.must(w.cli("volume purge", v.id), "not_found")
	if w.look(); w.seen.find(v.id).Volume != nil {
		w.Must(finishes.broken("%s is still listed after its purge", v.name))
	}
}

func (w *world) resize(v *volume) {
	size, began := min(diskSize/2, v.size()+w.between(mib, 48*mib)), time.Now()
	c := w.cli("volume resize", v.name, fmt.Sprint("--size=", size))
	if v.claim != "" {
		request := &csi.ControllerExpandVolumeRequest{VolumeId: v.id, CapacityRange: &csi.CapacityRange{RequiredBytes: size}}
		c = w.rpc("Controller/ControllerExpandVolume", request, new(csi.ControllerExpandVolumeResponse))
	}
	if more := size - v.size(); w.obtain(c, w.growth(v, more)) {
		v.changed(slices.Concat(v.content, make(content, more/pageSize)), began)
	}
}

// growth is the space for more data in each replica. One that is missing needs room for everything.
func (w *world) growth(v *volume, more int64) want {
	if missing := v.replicas - len(those(w.seen.find(v.id).disks, (*disk).accepts)); missing > 0 {
		return want{bytes: v.footprint() + more, beside: v, servers: missing, without: v}
	}
	return want{bytes: more, beside: v}
}

// set changes a parameter that has the same name as a flag.
func (w *world) set(v *volume, key, value string) call {
	if v.claim == "" {
		return w.cli("volume set", v.name, "--"+key+"="+value)
	}
	request := &csi.ControllerModifyVolumeRequest{VolumeId: v.id, MutableParameters: map[string]string{key: value}}
	return w.rpc("Controller/ControllerModifyVolume", request, new(csi.ControllerModifyVolumeResponse))
}

func (w *world) setReplicas(v *volume) {
	replicas := 1 + (v.replicas+w.random.IntN(2))%3
	missing := replicas - len(those(w.seen.find(v.id).disks, (*disk).accepts))
	n := want{bytes: w.need(w.seen.lineage(v.id)), servers: max(0, missing), without: v}
	if v.preallocated && w.obstacle(n) == nil { // its present replicas must fit too
		n = want{beside: v}
	}
	if w.obtain(w.set(v, "replicas", fmt.Sprint(replicas)), n) {
		v.replicas = replicas
	}
}

func (w *world) setPreallocation(v *volume) {
	if w.obtain(w.set(v, "preallocate", fmt.Sprint(!v.preallocated)), w.growth(v, v.size()-v.footprint())) {
		v.preallocated, v.padded = !v.preallocated, true
	}
}

func (w *world) scheduleSnapshots(v *volume) {
	w.do("volume set", v.name, "--snapshot-schedule", oneOf(w, "15s", "30s", "none"), "--snapshot-keep=2")
}

// movePrimary chooses again if a move has taken the replica away.
func (w *world) movePrimary(v *volume) {
	w.await(finishes, func() (err error) {
		if d := oneOf(w, those(w.seen.find(v.id).inSync, (*disk).accepts)...); d != nil {
			_, err = w.once(w.cli("volume move", v.name, "--to", d.node.Node))
		}
		return err
	})
}

func (w *world) scrub(v *volume) {
	var result struct{ Repaired int }
	w.Must(json.Unmarshal([]byte(w.do("volume scrub", v.name)), &result))
	if result.Repaired > 0 {
		w.record(exact.broken("a scrub of %s repaired %d blocks", v.name, result.Repaired))
	}
}

func (w *world) exportAndImport(source *volume) {
	path := w.memory(w.newName("image"))
	w.do("volume export", source.name, path)
	image, err := os.Open(path)
	w.Must(err)
	if err := errors.Join(source.compare(image), image.Close()); err != nil {
		w.Must(exact.broken("the export of %s: %v", source.name, err))
	}
	v := w.newVolume(source.size())
	v.content, v.claim = source.content, ""
	if w.obtain(w.cli("volume import", v.policy(v.name, path, "--raw")...), v.anywhere()) {
		w.adopt(v)
		w.verify(v)
	}
	w.Must(os.Remove(path))
}

// slip sends commands that do not apply to a healthy volume in use, and must leave it as it is.
func (w *world) slip(v *volume) {
	w.attach(v)
	_ = w.refused(w.cli("volume delete", v.name))
	_ = w.refused(w.cli("volume purge", v.id))
	// These may also succeed, because repeating them after a quorum recovery must.
	for _, c := range []call{w.cli("volume release", v.name), w.cli("recovery accept-loss", v.name, "--yes", v.name)} {
		if _, err := w.once(c); err != nil {
			w.checkRefusal(err)
		}
	}
	w.verify(v)
}
