package diagnosis

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Wait is the long wait of a volume that no other condition explains. See "Waits" in DESIGN.md.
type Wait struct {
	*metapb.Wait
	Node string // that it waits for; empty: none

	reporter string
	volume   *metapb.Volume
}

// waitOf returns the wait of a volume, if it is slow.
func (h *Health) waitOf(volume string) (best Wait, slow bool) {
	for _, w := range h.reported[volume] {
		if h.acceptWait(&w) && (!slow || w.tellsMoreThan(best)) {
			best, slow = w, true
		}
	}
	return best, slow
}

// acceptWait completes a report. It rejects one that is outdated, or that an outage explains.
func (h *Health) acceptWait(w *Wait) bool {
	vol, id, err := query.VolumeByID(h.View, w.GetVolumeId())
	if err != nil || vol.GetId() != w.GetVolumeId() || !query.Live(h.View, vol) || h.rate(id).GetState() == metapb.VolumeHealth_BLOCKED {
		return false
	}
	primary := h.View.Grant(id).GetNode()
	if w.volume = vol; w.relayed() {
		w.Node = primary
		return w.reporter != primary && h.up[primary]
	}
	w.Node = h.disks[w.GetDiskId()].GetNode()
	return w.reporter == primary && (w.GetDiskId() == "" || h.reachable(w.GetDiskId()))
}

func (w Wait) relayed() bool { return w.GetReason() == metapb.Wait_PRIMARY }

// tellsMoreThan prefers the primary's report to a relay's, and then the longer wait.
func (w Wait) tellsMoreThan(o Wait) bool {
	return cmp.Or(query.TrueFirst(!w.relayed(), !o.relayed()), cmp.Compare(o.GetSeconds(), w.GetSeconds())) < 0
}

// Waits returns the waits of all slow volumes, the worst first.
func (h *Health) Waits() (list []Wait) {
	for volume := range h.reported {
		if w, slow := h.waitOf(volume); slow {
			list = append(list, w)
		}
	}
	slices.SortFunc(list, func(a, b Wait) int {
		return cmp.Or(query.TrueFirst(a.GetStuck(), b.GetStuck()), cmp.Compare(b.GetSeconds(), a.GetSeconds()), strings.Compare(a.GetVolumeId(), b.GetVolumeId()))
	})
	return list
}

// Waits is like that of Health, but costs little while no server reports any.
func (in *Input) Waits() []Wait {
	if !in.reportsWaits() {
		return nil
	}
	return in.Health().Waits()
}

func (in *Input) reportsWaits() bool {
	return slices.ContainsFunc(in.View.Nodes(), func(n *metapb.Node) bool { return len(in.Nodes.Waits(n.GetName())) > 0 })
}

// slowCondition returns the condition of a volume with a long wait, or nil. It rates no other volume,
// because every waiting device asks for its own each second.
func (in *Input) slowCondition(id block.VolumeID) *metapb.Condition {
	if !in.reportsWaits() {
		return nil
	}
	if w, slow := in.Health().waitOf(id.String()); slow {
		return in.waitCondition(w)
	}
	return nil
}

func (in *Input) waitCondition(w Wait) *metapb.Condition {
	severity, waiter := metapb.Condition_WARNING, "A request"
	if w.GetStuck() {
		severity = metapb.Condition_ERROR
	}
	if w.GetConnection() {
		waiter = "A new connection"
	}
	what, remedy := in.describeWait(w)
	return volumeCondition(severity, w.volume, fmt.Sprintf("%s has waited %v %s.", waiter, time.Duration(w.GetSeconds())*time.Second, what), remedy)
}

func (in *Input) describeWait(w Wait) (what, remedy string) {
	replica := "a replica"
	if w.GetDiskId() != "" {
		replica = "the replica on disk " + in.diskName(w.GetDiskId())
	}
	remedy = fmt.Sprintf("`gabion volume show %s` gives each replica's latency. ", text.ShellWord(w.volume.GetName()))
	if w.Node == w.reporter {
		remedy += "This one is on the primary's node, so its disk is probably slow or overloaded."
	} else {
		remedy += "If it is high at the disk too, the disk is slow or overloaded; otherwise the network is."
	}
	switch w.GetReason() {
	case metapb.Wait_REPLICA:
		return "for " + replica, remedy
	case metapb.Wait_FLUSH:
		return "for a flush of " + replica, remedy
	case metapb.Wait_LEASE:
		return "for a read lease from " + replica, remedy
	case metapb.Wait_METADATA:
		return "for the metadata service", fmt.Sprintf("Check the network between node %s and the leader, and the disks of the voters' --data.", w.reporter)
	case metapb.Wait_BACKUP:
		return "for data that is not restored yet", fmt.Sprintf("Check that node %s can read the backup's target, and that the volume's disks have room.", w.reporter)
	case metapb.Wait_PRIMARY:
		return fmt.Sprintf("on node %s for the primary, node %s, which reports no such wait", w.reporter, w.Node),
			"Check the network between these nodes, including its MTU, and that the client reads its replies."
	case metapb.Wait_QUEUE:
		if w.GetDiskId() != "" {
			return "behind earlier requests, which wait for " + replica, remedy
		}
		return "behind earlier requests", remedy
	}
	return "for a reason that only a newer leader can name", remedy
}

// waitConditions lists the slow volumes. Those that wait for the same disk or node share a cause.
func (d *diagnoser) waitConditions() []*metapb.Condition {
	var list namedList
	for _, w := range d.Waits() {
		c := d.waitRoot(w)
		if c == nil {
			c = d.ofVolumes(volumeSlow, cmp.Or(w.GetDiskId(), w.GetReason().String()+" "+w.Node))
		}
		c.error = c.error || w.GetStuck()
		list.addVolume(c, w.volume, w.GetStuck(), func() *metapb.Condition { return d.waitCondition(w) })
	}
	return list.volumeConditions(metapb.Condition_WARNING, "slow", "`gabion volume list --health slow,blocked` lists them.")
}

// waitRoot returns the impairment or the broken path that explains a wait, or nil.
func (d *diagnoser) waitRoot(w Wait) *cause {
	if c := d.impairment(d.disks[w.GetDiskId()]); c != nil || w.Node == "" || w.Node == w.reporter {
		return c
	}
	for _, ends := range [][2]string{{w.reporter, w.Node}, {w.Node, w.reporter}} {
		if d.Nodes.PortUnreachable(ends[1]) {
			return d.ofNode(portUnreachable, ends[1])
		}
		if slices.Contains(d.Nodes.BrokenPaths(ends[0]), ends[1]) {
			return d.ofNode(pathBroken, ends[0])
		}
	}
	return nil
}
