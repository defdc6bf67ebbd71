package service

import (
	"context"
	"fmt"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// Cordon implements the API.
func (s *Service) Cordon(ctx context.Context, in *metapb.CordonRequest) (*metapb.Node, error) {
	v, err := s.upgradedCluster(ctx, "cordoning a node")
	if err != nil {
		return nil, err
	}
	n, err := findNode(v, in.GetNode())
	if err != nil {
		return nil, err
	}
	c := &metapb.CordonNode{Name: n.GetName(), Cordoned: !in.GetUndo()}
	if _, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_CordonNode{CordonNode: c}}); err != nil {
		return nil, err
	}
	n = s.nodes.asHeard([]*metapb.Node{n})[0]
	n.Cordoned = c.GetCordoned()
	return n, nil
}

func findNode(v *metadata.View, name string) (*metapb.Node, error) {
	if n := v.Node(name); n != nil {
		return n, nil
	}
	return nil, fmt.Errorf("%w: there is no node %.80q: see `gabion node list`", block.ErrNotFound, name)
}

// cordonConditions keeps a cordon from being forgotten.
func cordonConditions(v *metadata.View) (list []*metapb.Condition) {
	for _, n := range v.Nodes() {
		if n.GetCordoned() {
			list = append(list, condition(metapb.Condition_WARNING, "node "+n.GetName(),
				"The node is cordoned: new data and primaries go to other nodes.",
				fmt.Sprintf("Run `gabion node uncordon %s` to use it again.", n.GetName())))
		}
	}
	return list
}
