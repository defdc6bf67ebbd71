// Package statetest builds replicated states for tests and benchmarks, without a Raft log.
package statetest

import (
	"fmt"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// State is an initialised cluster.
type State struct {
	*metadata.State
	t testing.TB
}

// New returns a cluster without nodes.
func New(t testing.TB) *State {
	t.Helper()
	s := &State{metadata.New(), t}
	s.Commit(&metapb.Command{Kind: &metapb.Command_InitCluster{InitCluster: &metapb.InitCluster{
		ClusterId: block.UUID{0xc1}.String(), ExtentSize: block.DefaultExtentSize, DefaultReplicas: 1,
	}}})
	return s
}

// AddNode registers a node with its disks.
func (s *State) AddNode(name string, disks ...*metapb.Disk) {
	s.t.Helper()
	node := &metapb.Node{Name: name, Rack: "rack-" + name, Process: block.NewUUID().String(), NbdAddress: "127.0.0.1:10809", FeatureLevel: metadata.Level}
	s.Commit(&metapb.Command{Kind: &metapb.Command_PutNode{PutNode: &metapb.PutNode{Node: node, Disks: disks}}})
}

// Commit applies a command that must succeed.
func (s *State) Commit(c *metapb.Command) {
	s.t.Helper()
	c.Level = metadata.Level
	if r := s.Apply(s.View().Index()+1, c); r.Err != nil {
		s.t.Fatalf("%v: %v", c, r.Err)
	}
}

// Disk returns an empty disk at /diskN.
func Disk(n byte) *metapb.Disk {
	return &metapb.Disk{
		Id: block.UUID{0xd0, n}.String(), Path: fmt.Sprint("/disk", n), Capacity: 1 << 40, Available: 1 << 40, State: metapb.Disk_ONLINE, IoMode: "direct",
	}
}
