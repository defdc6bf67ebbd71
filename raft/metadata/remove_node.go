package metadata

import (
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/detail"
	"github.com/gabion-storage/gabion/internal/remedy"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
)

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
