package metadata

import (
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// declareLost makes the replicas that an operator chose the only in-sync ones, discarding newer
// data on the others. It deposes the primary and raises the cache epoch, because existing sessions
// may rely on the discarded data.
func (d *draft) declareLost(c *metapb.DeclareLost) (*metapb.Volume, error) {
	v, err := d.findFinished(c.VolumeId)
	if err != nil {
		return nil, err
	}
	if c.Version != v.Version {
		return nil, fmt.Errorf("%w: volume %q is at version %d, not %d: check its replicas again, then retry", block.ErrStale, v.Name, v.Version, c.Version)
	}
	server, err := d.checkChoice(v, c.Disks)
	if err != nil {
		return nil, err
	}
	next := v.changed()
	next.records = nil
	for _, m := range v.records {
		if m = proto.CloneOf(m); slices.Contains(c.Disks, m.DiskId) {
			m.State, m.Chosen = metapb.Replica_IN, m.Chosen || m.State == metapb.Replica_OUT || m.RolledBack
		} else {
			m.State, m.Chosen = metapb.Replica_OUT, false
		}
		m.RolledBack = false
		next.records = append(next.records, m)
	}
	if slices.ContainsFunc(next.records, func(m *metapb.Replica) bool { return m.Chosen }) {
		d.distrustApplied(v)
	}
	next.CacheEpoch++
	next.grant = &metapb.Grant{Generation: v.grant.GetGeneration() + 1, Node: server.Name, Process: server.Process}
	d.emitVolume(LossDeclared, next, server.Name, "an operator declared data loss on volume %q and kept only the replicas on disks %s: older sessions are refused, cache epoch %d",
		v.Name, strings.Join(c.Disks, ", "), next.CacheEpoch)
	return d.store(next), nil
}

// checkChoice refuses a set of replicas that does not cover the volume, or in which two may differ.
// It returns the node of the first.
func (d *draft) checkChoice(v *volume, disks []string) (server *metapb.Node, err error) {
	chosen := map[diskNumber]bool{}
	for _, disk := range disks {
		m := v.record(disk)
		if m == nil {
			return nil, noReplica(v, disk)
		}
		if m.AdmittedGeneration == 0 || isOut(m) && m.Incarnation == nil && v.clonedFrom() != "" {
			return nil, fmt.Errorf("%w: disk %s never had an in-sync replica of volume %q", block.ErrPrecondition, disk, v.Name)
		}
		n := d.number(disk)
		node := d.Node(d.Disk(d.numbered[n-1]).GetNode())
		if node == nil {
			return nil, fmt.Errorf("%w: disk %s belongs to no node: start a server with it, or choose another replica", block.ErrPrecondition, disk)
		}
		if chosen[n] = true; server == nil {
			server = node
		}
	}
	if server == nil {
		return nil, fmt.Errorf("%w: no replica of volume %q was chosen to be kept", block.ErrInvalid, v.Name)
	}
	in := d.trustedDisks(v)
	for index, r := range entries(v.extentGroups) {
		switch n := r.among(chosen); {
		case n == 0:
			return nil, fmt.Errorf("%w: extent group %d of volume %q is on none of the chosen disks: also choose disk %s",
				block.ErrPrecondition, index, v.Name, strings.Join(d.extentGroup(index, r).Disks, " or disk "))
		case n > 1 && slices.ContainsFunc(r[:], func(n diskNumber) bool { return chosen[n] && !in[n] }):
			return nil, fmt.Errorf("%w: extent group %d of volume %q is on %d of the chosen disks, which may differ: choose one of them",
				block.ErrPrecondition, index, v.Name, n)
		}
	}
	return server, nil
}
