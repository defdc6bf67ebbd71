package metadata

import (
	"fmt"
	"slices"
	"strings"

	"github.com/benbjohnson/immutable"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// Check returns an error that names the first invariant of DESIGN.md that a
// state breaks. Tests call it after every Apply, Decode before it answers. It
// takes time in proportion to the state.
func Check(v *View) error {
	if v.cluster == nil {
		if v.nodes.Len()+v.disks.Len()+v.volumes.Len()+v.tombstones.Len()+len(v.events.kept) > 0 {
			return broken("there is state before the cluster was initialised")
		}
		return nil
	}
	for _, check := range []func(*View) error{checkCluster, checkDisks, checkVolumes, checkTombstones, checkConsumers, checkEvents} {
		if err := check(v); err != nil {
			return err
		}
	}
	return nil
}

func broken(format string, args ...any) error {
	return fmt.Errorf("broken invariant: %s", fmt.Sprintf(format, args...))
}

func checkCluster(v *View) error {
	d := draft{View: *emptyView()}
	if err := d.initCluster(v.cluster); err != nil {
		return broken("cluster: %v", err)
	}
	for name, n := range entries(v.nodes) {
		if n.Directory != "" && v.level < LevelServers {
			return broken("node %q has a directory at level %d", name, v.level)
		}
		if err := checkNode(n); err != nil || n.Name != name || n.Up || n.SeenAt != 0 || n.Role != metapb.Node_ROLE_UNSPECIFIED {
			return broken("node %q is stored as %q, up %t, seen at %d: %v", n.Name, name, n.Up, n.SeenAt, err)
		}
	}
	return nil
}

func checkDisks(v *View) error {
	if len(v.numbered) != v.disks.Len() {
		return broken("%d disks have %d numbers", v.disks.Len(), len(v.numbered))
	}
	for i, id := range v.numbered {
		d, ok := v.disks.Get(id)
		if !ok || d.number != diskNumber(i+1) || d.Id != id.String() {
			return broken("disk %s does not have number %d", id, i+1)
		}
		if err := checkDisk(d.Disk); err != nil {
			return broken("%v", err)
		}
		if d.MaxFileSize != 0 && v.level < LevelFileSizes {
			return broken("disk %s has a file size limit at level %d", id, v.level)
		}
		if d.Runs != 0 || (d.Drained || d.Lost) && v.level < LevelMoves {
			return broken("disk %s has drained %t, lost %t and a stored run count of %d at level %d", id, d.Drained, d.Lost, d.Runs, v.level)
		}
		if v.Node(d.Node) == nil && (d.Node != "" || d.State != metapb.Disk_FAILED) {
			return broken("disk %s is on node %q, which is not registered", id, d.Node)
		}
	}
	return nil
}

func checkVolumes(v *View) error {
	if v.names.Len() != v.volumes.Len() {
		return broken("%d volumes have %d names", v.volumes.Len(), v.names.Len())
	}
	sums := draft{View: *emptyView()}
	for id, vol := range entries(v.volumes) {
		if named, ok := v.names.Get(vol.Name); !ok || named != id || vol.id != id || vol.Id != id.String() {
			return broken("volume %s is not the one called %q", id, vol.Name)
		}
		if _, dead := v.Tombstone(id); dead {
			return broken("volume %q uses the deleted id %s", vol.Name, id)
		}
		for _, check := range []func(*View, *volume) error{checkVolume, checkCuts, checkAttachments, checkMembers, checkRuns} {
			if err := check(v, vol); err != nil {
				return err
			}
		}
		sums.promise(vol.Volume, vol.WantedSize)
		for _, a := range vol.attachments {
			sums.countAttachment(a.Node, 1)
		}
	}
	switch {
	case sums.demand != v.demand || !sameTree(sums.pinned, v.pinned):
		return broken("the provisioned total is %v, but the volumes add up to %v", v.Promises(), sums.Promises())
	case sums.attachments != v.attachments || !sameTree(sums.loads, v.loads):
		return broken("the attachment count is %d, but the volumes have %d, or the counts per node differ", v.attachments, sums.attachments)
	}
	return nil
}

func checkVolume(v *View, vol *volume) error {
	if err := ValidateName(vol.Name); err != nil {
		return broken("%v", err)
	}
	if err := ValidatePolicy(vol.Policy); err != nil {
		return broken("volume %q: %v", vol.Name, err)
	}
	for _, size := range []int64{vol.Size, vol.WantedSize} {
		if err := block.ValidateSize(size); err != nil {
			return broken("volume %q: %v", vol.Name, err)
		}
	}
	if vol.Rack != "" {
		if err := ValidateRack(vol.Rack); err != nil {
			return broken("volume %q: %v", vol.Name, err)
		}
	}
	g := vol.grant
	switch {
	case vol.Format == metapb.Volume_FORMAT_UNSPECIFIED:
		return broken("volume %q has no format", vol.Name)
	case v.level < levelConsumers && (vol.Format != metapb.Volume_NONE || vol.Rack != ""):
		return broken("volume %q has format %s and rack %q at level %d", vol.Name, vol.Format, vol.Rack, v.level)
	case v.level < LevelTerms && strings.ContainsAny(vol.Name, space):
		return broken("the name of volume %q is not allowed at level %d", vol.Name, v.level)
	case vol.Size > vol.WantedSize:
		return broken("volume %q has %d bytes and wants only %d", vol.Name, vol.Size, vol.WantedSize)
	case vol.Version == 0 || vol.CacheEpoch == 0:
		return broken("volume %q has version %d and cache epoch %d", vol.Name, vol.Version, vol.CacheEpoch)
	case vol.unserved() && vol.Size != vol.WantedSize:
		return broken("volume %q has no primary and waits for its growth", vol.Name)
	case g != nil && (g.Generation == 0 || g.Generation >= vol.Version || v.Node(g.Node) == nil && v.level < LevelServers),
		g != nil && g.Node == "" && (g.Opened || g.Process != "" || len(vol.members) > 0):
		return broken("volume %q at version %d has generation %d on node %q", vol.Name, vol.Version, g.Generation, g.Node)
	}
	return nil
}

// checkCuts checks a volume's links to its source and to its pending clones.
func checkCuts(v *View, vol *volume) error {
	if (vol.Source != nil || vol.Snapshot || len(vol.Cuts) > 0) && v.level < LevelCuts {
		return broken("volume %q is a clone or has clones at level %d", vol.Name, v.level)
	}
	if vol.Snapshot && (vol.Source == nil || vol.Size != vol.WantedSize) {
		return broken("snapshot %q has no source, or grows", vol.Name)
	}
	for i, text := range vol.Cuts {
		id, err := parseVolume(text)
		made, ok := v.volumes.Get(id)
		if err != nil || !ok || !made.pending() || made.Source.VolumeId != vol.Id || slices.Contains(vol.Cuts[:i], text) {
			return broken("volume %s is not a pending clone of volume %q, or is listed twice", text, vol.Name)
		}
	}
	if !vol.pending() {
		return nil
	}
	id, err := parseVolume(vol.Source.VolumeId)
	source, ok := v.volumes.Get(id)
	switch {
	case err != nil || !ok || source.pending() || !slices.Contains(source.Cuts, vol.Id):
		return broken("volume %q is a pending clone of volume %q, which does not list it", vol.Name, vol.Source.VolumeName)
	case vol.grant.GetOpened(), len(vol.attachments) > 0, len(vol.Cuts) > 0, vol.Size < source.WantedSize:
		return broken("volume %q is pending, but is in use or smaller than its source %q", vol.Name, source.Name)
	}
	return nil
}

func checkAttachments(v *View, vol *volume) error {
	for i, a := range vol.attachments {
		if err := checkAttachment(a); err != nil {
			return broken("%v", err)
		}
		switch {
		case i > 0 && vol.attachments[i-1].Node >= a.Node:
			return broken("the attachments of volume %q are not in order at node %q", vol.Name, a.Node)
		case len(vol.attachments) > 1 && (!a.ReadOnly || v.level < levelConsumers):
			return broken("volume %q has %d attachments, and node %q writes", vol.Name, len(vol.attachments), a.Node)
		case slices.ContainsFunc(vol.attachments[:i], func(o *metapb.Attachment) bool { return o.Id == a.Id }):
			return broken("attachment %s of volume %q is listed twice", a.Id, vol.Name)
		case a.Alone && (v.level < LevelTerms || len(vol.attachments) > 1):
			return broken("attachment %s of volume %q is exclusive at level %d with %d other attachments", a.Id, vol.Name, v.level, len(vol.attachments)-1)
		case a.Foreign && (v.level < LevelTerms || !a.ReadOnly && vol.Format == metapb.Volume_STARTED):
			return broken("attachment %s of volume %q is foreign at level %d and format %s", a.Id, vol.Name, v.level, vol.Format)
		case a.Device && v.level < LevelLosses:
			return broken("attachment %s of volume %q is a device at level %d", a.Id, vol.Name, v.level)
		case vol.Snapshot && !a.ReadOnly:
			return broken("node %q writes to snapshot %q", a.Node, vol.Name)
		case a.VolumeId != vol.Id:
			return broken("attachment %s is of volume %s, stored with %s", a.Id, a.VolumeId, vol.Id)
		case !digestMatches(a):
			return broken("attachment %s has a digest of another token", a.Id)
		case a.Revoking && vol.unserved():
			return broken("attachment %s is being revoked, but the volume has no primary", a.Id)
		}
	}
	return nil
}

func checkMembers(v *View, vol *volume) error {
	for i, m := range vol.members {
		id, err := parseDisk(m.DiskId)
		if err != nil {
			return broken("%v", err)
		}
		switch {
		case i > 0 && vol.members[i-1].DiskId >= m.DiskId:
			return broken("the members of volume %q are not in order at %s", vol.Name, id)
		case v.Disk(id) == nil:
			return broken("member %s of volume %q is not a registered disk", id, vol.Name)
		case m.State != metapb.Member_IN && m.State != metapb.Member_OUT:
			return broken("member %s of volume %q is %s", id, vol.Name, m.State)
		case m.Chosen && (m.State != metapb.Member_IN || v.level < LevelLosses):
			return broken("member %s of volume %q was chosen and is %s at level %d", id, vol.Name, m.State, v.level)
		case m.Leaving, m.Leftover, m.MovedGeneration > vol.grant.GetGeneration(), m.MovedGeneration > 0 && v.level < LevelMoves:
			return broken("member %s of volume %q had runs moved in generation %d of %d at level %d", id, vol.Name, m.MovedGeneration, vol.grant.GetGeneration(), v.level)
		case m.AdmittedGeneration > vol.grant.GetGeneration(),
			m.AdmittedGeneration == 0 && (m.State == metapb.Member_IN || m.Incarnation != nil || v.level < LevelCopies):
			return broken("member %s of volume %q is %s, admitted in generation %d of %d",
				id, vol.Name, m.State, m.AdmittedGeneration, vol.grant.GetGeneration())
		}
	}
	return nil
}

func checkRuns(v *View, vol *volume) error {
	members := make(map[diskNumber]bool, len(vol.members)) // true: in
	for _, m := range vol.members {
		id, _ := parseDisk(m.DiskId)
		d, _ := v.disks.Get(id)
		members[d.number] = m.State == metapb.Member_IN
	}
	all := v.Geometry().Runs(vol.WantedSize)
	for index, r := range entries(vol.runs) {
		if int64(index) >= all {
			return broken("volume %q has run %d of %d", vol.Name, index, all)
		}
		if r.count() != int(vol.Policy.Replicas) || slices.ContainsFunc(r[r.count():], func(n diskNumber) bool { return n != 0 }) {
			return broken("run %d of volume %q has %d replicas", index, vol.Name, r.count())
		}
		someIn := false
		for i, n := range r[:r.count()] {
			in, known := members[n]
			if !known || slices.Contains(r[:i], n) {
				return broken("run %d of volume %q is on disk number %d, which is not a member or is listed twice", index, vol.Name, n)
			}
			someIn = someIn || in
		}
		if !someIn {
			return broken("run %d of volume %q has no in-sync replica", index, vol.Name)
		}
	}
	return nil
}

func checkTombstones(v *View) error {
	for id, index := range entries(v.tombstones) {
		if index == 0 || index > v.index {
			return broken("volume %s was deleted at index %d of %d", id, index, v.index)
		}
	}
	return nil
}

func checkConsumers(v *View) error {
	if v.level < levelFirst || v.level > Level || v.level < levelConsumers && v.consumers.Len() > 0 {
		return broken("the state is at level %d, with %d consumers", v.level, v.consumers.Len())
	}
	for name, c := range entries(v.consumers) {
		if err := checkConsumer(c); err != nil || c.Name != name {
			return broken("consumer %q is stored as %q: %v", c.Name, name, err)
		}
	}
	return nil
}

// sameTree reports whether two trees have the same entries.
func sameTree[V comparable](a, b *immutable.SortedMap[string, V]) bool {
	for k, v := range entries(a) {
		if w, ok := b.Get(k); !ok || w != v {
			return false
		}
	}
	return a.Len() == b.Len()
}

func checkEvents(v *View) error {
	if len(v.events.kept) > EventsKept {
		return broken("%d events are kept", len(v.events.kept))
	}
	index, ordinal := v.events.forgotten, int64(-1) // the ring may have cut one command's events in two
	for _, e := range v.events.kept {
		if e.Index < index || e.Index > v.index || e.Index == index && int64(e.Ordinal) <= ordinal {
			return broken("event %d of index %d comes after index %d, ordinal %d", e.Ordinal, e.Index, index, ordinal)
		}
		if !eventType(e.Type) {
			return broken("event of index %d has type %q", e.Index, e.Type)
		}
		index, ordinal = e.Index, int64(e.Ordinal)
	}
	return nil
}

// CheckTransition returns an error that names the first invariant broken by a change from one state
// to a later one. It is for tests and takes time in proportion to the states.
func CheckTransition(from, to *View) error {
	if to.index < from.index {
		return broken("index went from %d to %d", from.index, to.index)
	}
	if from.cluster != nil && !proto.Equal(from.cluster, to.cluster) {
		return broken("the cluster changed")
	}
	if len(to.numbered) < len(from.numbered) || !slices.Equal(to.numbered[:len(from.numbered)], from.numbered) {
		return broken("disks changed their numbers")
	}
	if to.level < from.level {
		return broken("the level went from %d to %d", from.level, to.level)
	}
	for name := range entries(from.consumers) {
		if to.Consumer(name) == nil {
			return broken("consumer %q is gone", name)
		}
	}
	for id, index := range entries(from.tombstones) {
		if now, ok := to.Tombstone(id); !ok || now != index {
			return broken("the tombstone of %s changed", id)
		}
	}
	for id, old := range entries(from.volumes) {
		now, alive := to.volumes.Get(id)
		if _, dead := to.Tombstone(id); !alive && !dead {
			return broken("volume %q is gone without a tombstone", old.Name)
		}
		if alive {
			err := checkVolumeTransition(old, now)
			if err == nil && !old.pending() { // each attempt replaces a pending clone's runs
				err = checkMoves(to, old, now)
			}
			if err != nil {
				return err
			}
		}
	}
	return checkNewRuns(from, to)
}

func checkVolumeTransition(old, now *volume) error {
	switch {
	case now.Name != old.Name || !proto.Equal(now.Policy, old.Policy) || now.CreatedAt != old.CreatedAt || now.Rack != old.Rack:
		return broken("volume %q became %q or got another policy or rack", old.Name, now.Name)
	case now.Snapshot != old.Snapshot, now.GetSource().GetVolumeId() != old.GetSource().GetVolumeId(), now.pending() && !old.pending(),
		!old.pending() && now.GetSource().GetTakenAt() != old.GetSource().GetTakenAt():
		return broken("the source of volume %q changed from %v to %v", old.Name, old.Source, now.Source)
	case now.Format < old.Format, now.Format != old.Format && now.Format == metapb.Volume_STARTED && old.runs.Len() > 0:
		return broken("the format of volume %q went from %s to %s with %d runs", old.Name, old.Format, now.Format, old.runs.Len())
	case now.Version < old.Version, now.CacheEpoch < old.CacheEpoch, now.Size < old.Size, now.WantedSize < old.WantedSize,
		now.grant.GetGeneration() < old.grant.GetGeneration():
		return broken("volume %q went backwards: %v to %v", old.Name, old.Volume, now.Volume)
	case now.Version == old.Version && !old.same(now):
		return broken("volume %q changed at version %d", old.Name, old.Version)
	case now.grant.GetGeneration() == old.grant.GetGeneration() && old.grant.GetOpened() && !now.grant.GetOpened():
		return broken("volume %q was closed in generation %d", old.Name, old.grant.Generation)
	}
	for _, a := range old.attachments {
		if i := now.attachment(a.Id); i >= 0 && (a.Foreign && !now.attachments[i].Foreign || a.Alone && !now.attachments[i].Alone) {
			return broken("attachment %s of volume %q lost its foreign or alone flag", a.Id, old.Name)
		}
	}
	for _, m := range old.members {
		next := now.member(m.DiskId)
		switch {
		case next == nil:
			return broken("disk %s is no longer a member of volume %q", m.DiskId, old.Name)
		case next.AdmittedGeneration < m.AdmittedGeneration,
			m.State == metapb.Member_OUT && next.State == metapb.Member_IN && next.AdmittedGeneration != now.grant.GetGeneration() && !declared(old, now):
			return broken("member %s of volume %q went from %s, admitted in %d, to %s in %d",
				m.DiskId, old.Name, m.State, m.AdmittedGeneration, next.State, next.AdmittedGeneration)
		case next.MovedGeneration < m.MovedGeneration && (next.MovedGeneration > 0 || !admittedNow(now, next)),
			next.MovedGeneration > m.MovedGeneration && next.MovedGeneration != now.grant.GetGeneration():
			return broken("member %s of volume %q had runs moved in generation %d, and then in %d", m.DiskId, old.Name, m.MovedGeneration, next.MovedGeneration)
		}
	}
	return nil
}

// checkMoves checks existing runs: one command moves at most one replica of one run, to a disk that
// is admitted in the current generation.
func checkMoves(to *View, old, now *volume) error {
	moves := 0
	for index, was := range entries(old.runs) {
		is, allocated := now.runs.Get(index)
		if is == was {
			continue
		}
		place := was.difference(is)
		if moves++; !allocated || moves > 1 || now.Version == old.Version || place < 0 || was[place] == 0 || is[place] == 0 {
			return broken("run %d of volume %q is no longer allocated, or more than one disk changed", index, old.Name)
		}
		left, took := now.member(to.numbered[was[place]-1].String()), now.member(to.numbered[is[place]-1].String())
		if left.GetMovedGeneration() != now.grant.GetGeneration() || took == nil || !now.grant.Opened || !admittedNow(now, took) {
			return broken("run %d of volume %q moved from %v to %v in generation %d", index, old.Name, left, took, now.grant.GetGeneration())
		}
		node := to.diskOf(took).GetNode()
		for i, n := range is[:is.count()] {
			if i != place && to.Disk(to.numbered[n-1]).Node == node {
				return broken("run %d of volume %q moved to node %q, which has it already", index, old.Name, node)
			}
		}
	}
	return nil
}

// declared reports whether an operator declared a loss between two states.
func declared(old, now *volume) bool {
	return now.CacheEpoch > old.CacheEpoch && now.grant.GetGeneration() > old.grant.GetGeneration() && !now.grant.GetOpened()
}

// same reports whether two states of a volume are equal.
func (v *volume) same(o *volume) bool {
	return proto.Equal(v.Volume, o.Volume) && proto.Equal(v.grant, o.grant) && v.runs.Len() == o.runs.Len() &&
		slices.EqualFunc(v.members, o.members, func(a, b *metapb.Member) bool { return proto.Equal(a, b) }) &&
		slices.EqualFunc(v.attachments, o.attachments, func(a, b *metapb.Attachment) bool { return proto.Equal(a, b) })
}

// checkNewRuns checks that new runs are on distinct nodes. Older runs need not be, because a disk
// can be moved to a node that has another replica.
func checkNewRuns(from, to *View) error {
	for id, vol := range entries(to.volumes) {
		var allocated *runs
		if old, ok := from.volumes.Get(id); ok {
			allocated = old.runs
		} else {
			allocated = newRuns()
		}
		if allocated.Len() == vol.runs.Len() || vol.pending() { // a clone inherits its placement
			continue
		}
		for index, r := range entries(vol.runs) {
			if _, ok := allocated.Get(index); ok {
				continue
			}
			nodes := map[string]bool{}
			for _, n := range r[:r.count()] {
				node := to.Disk(to.numbered[n-1]).Node
				if node == "" || nodes[node] {
					return broken("run %d of volume %q was allocated on node %q twice", index, vol.Name, node)
				}
				nodes[node] = true
			}
		}
	}
	return nil
}
