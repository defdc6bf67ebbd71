package service

import (
	"fmt"
	"strings"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// unconfirmed explains why the wait for a primary's confirmation ended with err. The intent stands.
// If no other node can take over from a primary that is down, the error has DetailStranded.
func (s *Service) unconfirmed(v *metadata.View, id block.VolumeID, what string, err error) error {
	if s.life.Err() != nil {
		return fmt.Errorf("%w: %s, but this metadata server is stopping; try again: %w", block.ErrUnavailable, what, err)
	}
	if !s.leads() { // it gets no heartbeats, so it would take every node for down
		return fmt.Errorf("%w: %s, but the metadata service lost its leader; check that a majority of the voters run, and try again: %w",
			block.ErrUnavailable, what, err)
	}
	node := v.Grant(id).GetNode()
	err = fmt.Errorf("%w: %s, but node %q has not confirmed it yet: %s: %w", block.ErrUnavailable, what, node, s.delay(v, id), err)
	if s.nodes.up(node) {
		return err
	}
	if _, none := s.next(v, id, "", s.nodes.up); none != nil {
		return metapb.WithDetail(err, metapb.DetailStranded, node)
	}
	return err
}

func (s *Service) leads() bool {
	state, _ := s.consensus.Leadership()
	return state.Leads
}

// delay is the most specific known reason why a volume's primary does not confirm an intent.
func (s *Service) delay(v *metadata.View, id block.VolumeID) string {
	node := v.Grant(id).GetNode()
	if v.Node(node) != nil && !s.nodes.up(node) {
		return "that node is down; the request completes when it or another node with an in-sync replica serves the volume"
	}
	full := ""
	for _, m := range v.Copies(id) {
		d := diskOf(v, m.GetDiskId())
		switch why := s.outage(v, d); {
		case m.GetState() != metapb.Member_IN:
		case why != "":
			return "it waits for a replica: " + why
		case d.GetState() == metapb.Disk_FULL:
			full = diskName(d) + " is full; free space there"
		}
	}
	for _, c := range s.nodes.complaints(v) {
		if c.GetObject() == "volume "+v.Volume(id).GetName() {
			return "it reports: " + strings.TrimSuffix(c.GetProblem()+" "+c.GetRemedy(), ".")
		}
	}
	switch {
	case full != "":
		return full
	case v.Node(node) == nil:
		return "that node was removed, and no other has taken over yet; try again"
	}
	return "that node is up and reports no problem; try again, or look at its log"
}

// outage says why a disk cannot be used now; empty: it can.
func (s *Service) outage(v *metadata.View, d *metapb.Disk) string {
	switch {
	case d.GetNode() == "":
		return fmt.Sprintf("no server has disk %s", d.GetId())
	case !s.nodes.up(d.GetNode()):
		return fmt.Sprintf("node %q, which has disk %s, is down", d.GetNode(), d.GetId())
	case s.nodes.impairment(d) == metapb.Disk_HUNG:
		return diskName(d) + " is hung"
	case s.nodes.failed(v, d.GetId()):
		return diskName(d) + " has failed"
	}
	return ""
}

func diskName(d *metapb.Disk) string {
	return "disk " + metadata.DiskName(d)
}
