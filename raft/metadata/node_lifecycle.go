package metadata

import (
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/detail"
	"github.com/gabion-storage/gabion/internal/remedy"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	nodeReadmitted = "NodeReadmitted" // the type of an event
	maxRetired     = 8                // directories that a node remembers
)

// readmitNode retires a node's data directory; see "Readmission" in NODES.md.
func (d *draft) readmitNode(c *metapb.ReadmitNode) error {
	old := d.Node(c.Name)
	switch {
	case old == nil:
		return fmt.Errorf("%w: node %.300q is not registered", block.ErrNotFound, c.Name)
	case old.Process != c.Process:
		return overtaken(fmt.Sprintf("the server of node %q", c.Name))
	case old.Readmission.GetStage() == metapb.Readmission_AWAITS_SERVER:
		return nil
	}
	n := proto.CloneOf(old)
	retired := append(n.Readmission.GetRetired(), n.Directory)
	n.Readmission = &metapb.Readmission{Stage: metapb.Readmission_AWAITS_SERVER, Retired: retired[max(0, len(retired)-maxRetired):]}
	d.nodes = d.nodes.Set(n.Name, n)
	d.emit(&metapb.Event{Type: nodeReadmitted, Node: n.Name}, "the data directory of node %q was retired: a server with an empty one may join under that name", n.Name)
	return nil
}

// readmissionAfter returns a node's readmission after one more registration.
func readmissionAfter(old *metapb.Readmission) *metapb.Readmission {
	switch old.GetStage() {
	case metapb.Readmission_AWAITS_SERVER:
		return &metapb.Readmission{Stage: metapb.Readmission_AWAITS_DISKS, Retired: old.Retired}
	case metapb.Readmission_AWAITS_DISKS:
		return &metapb.Readmission{Retired: old.Retired}
	default:
		return old
	}
}

// dropUnlistedDisks handles the disks that a node no longer lists. before is its previous
// registration.
func (d *draft) dropUnlistedDisks(node string, before *metapb.Node, listed map[block.DiskID]bool) {
	switch before.GetReadmission().GetStage() {
	case metapb.Readmission_AWAITS_SERVER: // a joining server has not opened its disks yet
	case metapb.Readmission_AWAITS_DISKS:
		d.loseDisks(node, listed)
		d.orphanDisks(node, listed, fmt.Sprintf("node %q was reinstalled without it", node))
	default:
		d.orphanDisks(node, listed, fmt.Sprintf("node %q started without it", node))
	}
}

// loseDisks starts the rebuild of a reinstalled node's disks, except the given ones.
func (d *draft) loseDisks(node string, except map[block.DiskID]bool) {
	for id, old := range entries(d.disks) {
		if old.Node != node || except[id] || old.Lost {
			continue
		}
		lost := proto.CloneOf(old.Disk)
		lost.Lost = true
		d.setDisk(id, lost)
		d.emit(&metapb.Event{Type: DiskLost, Node: node, DiskId: lost.Id},
			"disk %s at %q did not return with node %q: its replicas will be rebuilt on other disks", lost.Id, lost.Path, node)
	}
}

// CheckDirectory returns ErrInUse if a server's data directory is not the one registered for its
// node: a voter that lost acknowledged entries could elect a leader that lacks them. A node that
// has none registered, or is being readmitted, accepts any directory that it has not retired.
func CheckDirectory(n *metapb.Node, directory string) error {
	r := n.GetReadmission()
	switch {
	case directory != "" && slices.Contains(r.GetRetired(), directory):
		err := fmt.Errorf("%w: this data directory of node %q was retired when the node was readmitted: start the server with its newer directory; "+
			"or run `gabion node readmit %s`, and start the server with --join and an empty --data", block.ErrInUse, n.GetName(), text.ShellWord(n.GetName()))
		return metapb.WithDetail(err, detail.Retired, directory)
	case n.GetDirectory() == "" || n.GetDirectory() == directory || r.GetStage() == metapb.Readmission_AWAITS_SERVER:
		return nil
	}
	return fmt.Errorf("%w: node %q is registered with another data directory: start the server with that directory, or under another name; "+
		"if the directory is permanently lost, run `gabion node readmit %s` first", block.ErrInUse, n.GetName(), text.ShellWord(n.GetName()))
}

// namedVolumes is how many volumes a refusal names.
const namedVolumes = 3

// removeNode removes a node whose disks hold no extent groups. Their replica records remain, so
// that leftover data is deleted if a disk returns.
func (d *draft) removeNode(c *metapb.RemoveNode) error {
	if err := ValidateNodeName(c.Name); err != nil {
		return err
	}
	old := d.Node(c.Name)
	if old == nil {
		return nil
	}
	if held := d.heldBy(c.Name, !d.rules.ignoresEmptyReplicas()); len(held) > 0 {
		held, reclaimable := d.obstacles(held)
		return reclaimable.mark(fmt.Errorf("%w: disks of node %q hold data of %s: move it with `gabion node drain %s`, which also works while the node is down; %s instead",
			block.ErrInUse, c.Name, volumeList(held), text.ShellWord(c.Name), remedy.Readmit(c.Name)))
	}
	d.nodes, d.outages = d.nodes.Delete(c.Name), d.outages.Delete(c.Name)
	for id := range entries(d.volumes) {
		if v, _ := d.volumes.Get(id); v.grant.GetNode() == c.Name && len(v.records) == 0 { // reread: ending its source's grant may have changed it
			d.endGrant(v)
		}
	}
	d.orphanDisks(c.Name, nil, fmt.Sprintf(detail.NodeRemoved, c.Name))
	d.emit(&metapb.Event{Type: NodeRemoved, Node: c.Name}, "node %q of rack %q was removed", c.Name, old.Rack)
	if d.security != nil {
		return d.revokeRemoved(c.Name)
	}
	return nil
}

// endGrant starts a generation without a primary for a volume that has no data. The old primary can
// then allocate nothing, so pending intents complete without its confirmation.
func (d *draft) endGrant(v *volume) {
	next := v.changed()
	next.grant = &metapb.Grant{Generation: v.grant.Generation + 1}
	d.emitVolume(PrimaryRemoved, next, v.grant.Node, "node %q, the primary of volume %q, was removed", v.grant.Node, v.Name)
	if next.Size < next.WantedSize {
		d.emitVolume(VolumeGrown, next, "", "volume %q grew from %d to %d bytes", v.Name, v.Size, next.WantedSize)
	}
	next.Size = next.WantedSize
	for i := len(next.attachments) - 1; i >= 0; i-- {
		if next.attachments[i].Revoking {
			d.detach(next, i)
		}
	}
	for made := range d.pendingClones(next) {
		if g := made.group(); g != nil {
			_ = d.completeGroup(g.Name, next) // otherwise the other sources take the group again
			continue
		}
		d.finishEmptyClone(next, made)
		next.PendingClones = without(next.PendingClones, made.Id)
	}
	d.store(next)
}

// heldBy returns the names of the volumes that have extent groups on a node's disks. If countEmpty
// is set, replica records without groups count too.
func (v *View) heldBy(node string, countEmpty bool) (names []string) {
	for vol := range values(v.volumes) {
		holds := func(m *metapb.Replica) bool {
			return v.diskOf(m).GetNode() == node && (countEmpty || vol.hasDataOn(v.number(m.DiskId)))
		}
		if !vol.pending() && slices.ContainsFunc(vol.records, holds) {
			names = append(names, vol.Name)
		}
	}
	return names
}

// Holds reports whether any extent group is on a disk. It looks at all volumes.
func (v *View) Holds(disk string) bool {
	for vol := range values(v.volumes) {
		if !vol.pending() && vol.record(disk) != nil && vol.hasDataOn(v.number(disk)) {
			return true
		}
	}
	return false
}

// obstacles takes the names of the volumes that prevent a removal, and returns those of the live
// ones. If there are none, it returns all, with their ids.
func (v *View) obstacles(names []string) ([]string, reclaimableIDs) {
	var live []string
	ids := reclaimableIDs{}
	for _, name := range names {
		if id, _ := v.names.Get(name); v.Reclaimable(id) {
			ids[id.String()] = true
		} else {
			live = append(live, name)
		}
	}
	if live != nil {
		return live, nil
	}
	return names, ids
}

type reclaimableIDs map[string]bool

// mark adds the ids, if there are any, to a refusal.
func (ids reclaimableIDs) mark(refusal error) error {
	if ids == nil {
		return refusal
	}
	return &reclaimableError{refusal, ids}
}

// reclaimableError tells the leader which volumes to give up before it repeats a removal.
type reclaimableError struct {
	error
	ids reclaimableIDs
}

func (e *reclaimableError) Unwrap() error                { return e.error }
func (e *reclaimableError) Reclaimable() map[string]bool { return e.ids }

// volumeList names volumes, not all of them if there are many.
func volumeList(names []string) string {
	var named []string
	for _, name := range names {
		named = append(named, fmt.Sprintf("volume %q", name))
	}
	return text.FirstFew(named, namedVolumes)
}

// Outage is the outage of a node that is recorded as down, and otherwise nil. The record lags
// behind the leader's failure detector, but outlasts the leader.
func (v *View) Outage(node string) *metapb.Outage {
	o, _ := v.outages.Get(node)
	return o
}

func (d *draft) recordOutage(c *metapb.RecordOutage) error {
	node := c.GetOutage().GetNode()
	if d.Node(node) == nil {
		return fmt.Errorf("%w: node %.300q is not registered", block.ErrNotFound, node)
	}
	switch open := d.Outage(node); {
	case open == nil && c.Until == 0:
		d.outages = d.outages.Set(node, proto.CloneOf(c.Outage))
		d.emit(&metapb.Event{Type: NodeDown, Node: node}, "node %q is down: no answer for %s", node, outageLength(c.Outage, d.time))
	case open != nil && c.Until != 0:
		d.outages = d.outages.Delete(node)
		relapses := ""
		if c.Relapses > 0 {
			relapses = fmt.Sprintf("; brief returns in between: %d", c.Relapses)
		}
		d.emit(&metapb.Event{Type: NodeUp, Node: node}, "node %q is up again after %s%s", node, outageLength(open, c.Until), relapses)
	}
	return nil
}

// outageLength is at least a second, also if the clocks of two leaders disagree.
func outageLength(o *metapb.Outage, until int64) string {
	length := max(time.Duration(until-o.Since).Round(time.Second), time.Second).String()
	if o.Earlier {
		return "at least " + length
	}
	return length
}

func checkOutages(v *View) error {
	for node := range entries(v.outages) {
		if v.Node(node) == nil {
			return broken("node %q has an outage, but is not registered", node)
		}
	}
	return nil
}
