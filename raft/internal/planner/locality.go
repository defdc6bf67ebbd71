package planner

import (
	"cmp"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// locality is the state of the policy `locality: consumer`. A snapshot has that of its source.
type locality struct {
	wanted   bool
	node     string             // of the present consumer, if there is exactly one
	consumer *metapb.Attachment // nil unless it has stayed long enough
}

// loadLocality finds the consumer that a volume follows.
func (r *round) loadLocality(v *volume) {
	id, origin := r.originOf(v)
	if origin.Wanted().GetLocality() != metapb.Policy_CONSUMER {
		return
	}
	if !v.restricted() { // the preference for a rack would pull the replica back
		v.home = ""
	}
	v.local.wanted = !origin.Snapshot
	a := query.LocalConsumer(origin, r.view.Attachments(id))
	if a == nil {
		return
	}
	if v.local.node = a.Node; !slices.Contains(v.family.consumers, a.Node) {
		v.family.consumers = append(v.family.consumers, a.Node)
	}
	if a.CreatedAt <= r.StayedSince {
		v.local.consumer = a
	} else {
		r.nextConsumer = min(cmp.Or(r.nextConsumer, a.CreatedAt), a.CreatedAt)
	}
}

// originOf returns the volume that a chain of snapshots began with, or else the oldest of them that
// remains. It reads the view, because the round lacks a volume that is being reverted.
func (r *round) originOf(v *volume) (id block.VolumeID, origin *metapb.Volume) {
	for id, origin = v.id, v.Volume; origin.Snapshot; {
		sourceID := query.ID(origin.Source.GetVolumeId())
		source := r.view.Volume(sourceID)
		if source == nil {
			break
		}
		id, origin = sourceID, source
	}
	return id, origin
}

// pins reports whether a disk's node has the consumer or may get it: one that has just left may
// return. Balance leaves such a replica on its node.
func (l locality) pins(d *disk) bool {
	return l.wanted && (l.consumer == nil || l.consumer.Node == d.Node)
}

// stillNeeds reports whether a stored move for locality may go on. It outlasts a restart of the
// consumer, so that the image is whole, unless the consumer returns to the replica that it takes.
func (l locality) stillNeeds(t *transfer) bool { return l.pins(t.to) && l.node != t.from.Node }

// followConsumers starts or queues one transfer for each family that lacks a local replica.
func (r *round) followConsumers() {
	for _, f := range r.families {
		if len(f.consumers) > 0 && f.mayRebalance() {
			if t := r.localize(f); t != nil {
				r.submit(t)
			}
		}
	}
}

func (r *round) localize(f *family) *transfer {
	tried := map[[2]*disk]bool{}
	for _, v := range f.volumes {
		for _, p := range v.layout {
			for _, to := range r.localTargets(p) {
				from := p.replacedBy(to)
				if pair := [2]*disk{from, to}; !tried[pair] {
					tried[pair] = true
					if t := r.localTransfer(f, from, to); t != nil {
						return t
					}
				}
			}
		}
	}
	return nil
}

// localTargets returns the disks of a part's consumer, those with data of the family first and then
// the emptiest. It returns none if the part has a replica on that node.
func (r *round) localTargets(p part) []*disk {
	node := p.local.consumer.GetNode()
	if node == "" || p.count(nil, func(d *disk) bool { return d.Node == node }) > 0 {
		return nil
	}
	return slices.SortedFunc(slices.Values(r.disksOfNode[node]), func(a, b *disk) int {
		return cmp.Or(query.TrueFirst(slices.Contains(p.family.disks, a), slices.Contains(p.family.disks, b)), emptierFirst(a, b))
	})
}

// replacedBy returns the replica that makes way for one on a disk. That of the same rack goes if
// there is one, so that the part keeps its racks.
func (p part) replacedBy(to *disk) *disk {
	if i := slices.IndexFunc(p.disks, func(d *disk) bool { return d.rack == to.rack }); i >= 0 {
		return p.disks[i]
	}
	return p.leastValuable()
}

// localTransfer moves the groups on from whose consumer is on the node of to, or returns nil.
func (r *round) localTransfer(f *family, from, to *disk) *transfer {
	j := &job{need: need{metapb.Move_LOCALITY, freeSpace, from}, family: f}
	parts := slices.DeleteFunc(f.share(from), func(p part) bool {
		consumer := p.local.consumer
		unsafe := consumer.GetDevice() && to.IoMode == "buffered" // the node could not be the primary
		return consumer.GetNode() != to.Node || unsafe || !j.admits(p, to)
	})
	if len(parts) == 0 {
		return nil
	}
	if j = r.withParts(j, parts); j.guessed || !r.fitsOptional(j, to, lowWater) {
		return nil
	}
	return &transfer{job: j, to: to}
}
