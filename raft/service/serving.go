package service

import (
	"cmp"
	"maps"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/raft/internal/primaries"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// serving is what the leader knows about primaries beyond the replicated state. It only steers
// their choice, so it may lag. The zero value is empty.
type serving struct {
	mu sync.Mutex
	// The primary of each attached volume or, if it has none, the node that its client was sent to.
	counted map[block.VolumeID]string
	loads   map[string]int // entries of counted, by node
	weight  primaries.Weight
	entries map[block.VolumeID]string // the server that last looked up the primary for a client
	servers map[string]serverHealth   // by node
}

// serverHealth is what a server process has said about its ability to serve.
type serverHealth struct {
	process string
	unready bool      // it is starting or stopping
	gaveUp  time.Time // when it last resigned from a volume that it could not serve
}

// recount counts the loads again, and forgets detached volumes and ended processes.
func (s *serving) recount(v *metadata.View, attached []block.VolumeID) {
	counted, loads := make(map[block.VolumeID]string, len(attached)), map[string]int{}
	for _, id := range attached {
		counted[id] = cmp.Or(v.Grant(id).GetNode(), s.countedOn(id))
		loads[counted[id]]++
	}
	weight := primaries.WeightFor(len(attached), len(nodesWithDisks(v)))
	s.mu.Lock()
	defer s.mu.Unlock()
	s.counted, s.loads, s.weight = counted, loads, weight
	maps.DeleteFunc(s.entries, func(id block.VolumeID, _ string) bool { return len(v.Attachments(id)) == 0 })
	maps.DeleteFunc(s.servers, func(node string, h serverHealth) bool { return v.Node(node).GetProcess() != h.process })
}

// count adds an attached volume to a node's load, ahead of the next recount.
func (s *serving) count(id block.VolumeID, node string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.counted == nil {
		s.counted, s.loads = map[block.VolumeID]string{}, map[string]int{}
	}
	if previous, ok := s.counted[id]; ok {
		s.loads[previous]--
	}
	s.counted[id] = node
	s.loads[node]++
}

func (s *serving) countedOn(id block.VolumeID) string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.counted[id]
}

// load returns how many attached volumes a node serves besides the given one.
func (s *serving) load(node string, besides block.VolumeID) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.counted[besides] == node {
		return s.loads[node] - 1
	}
	return s.loads[node]
}

func (s *serving) distanceWeight() primaries.Weight {
	s.mu.Lock()
	defer s.mu.Unlock()
	return max(s.weight, primaries.WeightFor(0, 0))
}

// entered records that a client of a volume is connected to a node.
func (s *serving) entered(id block.VolumeID, node string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.entries == nil {
		s.entries = map[block.VolumeID]string{}
	}
	s.entries[id] = node
}

func (s *serving) entry(id block.VolumeID) string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.entries[id]
}

func (s *serving) health(n *metapb.Node) serverHealth {
	s.mu.Lock()
	defer s.mu.Unlock()
	if h := s.servers[n.GetName()]; h.process == n.GetProcess() {
		return h
	}
	return serverHealth{}
}

func (s *serving) setUnready(n *metapb.Node, unready bool) {
	s.update(n, func(h *serverHealth) { h.unready = unready })
}

func (s *serving) setGaveUp(n *metapb.Node, at time.Time) {
	s.update(n, func(h *serverHealth) { h.gaveUp = at })
}

func (s *serving) update(n *metapb.Node, change func(*serverHealth)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.servers == nil {
		s.servers = map[string]serverHealth{}
	}
	h := s.servers[n.GetName()]
	if h.process != n.GetProcess() {
		h = serverHealth{process: n.GetProcess()}
	}
	change(&h)
	s.servers[n.GetName()] = h
}
