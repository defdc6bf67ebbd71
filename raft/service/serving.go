package service

import (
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
	// Attached volumes by primary. The balancer counts them, and grants adjust them in between.
	loads   map[string]int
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

// recount counts the loads anew, and forgets detached volumes and ended processes.
func (s *serving) recount(v *metadata.View, attached []block.VolumeID) {
	loads, weight := map[string]int{}, primaries.WeightFor(len(attached), len(nodesWithDisks(v)))
	for _, id := range attached {
		loads[v.Grant(id).GetNode()]++
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.loads, s.weight = loads, weight
	maps.DeleteFunc(s.entries, func(id block.VolumeID, _ string) bool { return len(v.Attachments(id)) == 0 })
	maps.DeleteFunc(s.servers, func(node string, h serverHealth) bool { return v.Node(node).GetProcess() != h.process })
}

// granted records that an attached volume has changed its primary.
func (s *serving) granted(from, to string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.loads == nil {
		s.loads = map[string]int{}
	}
	s.loads[from]--
	s.loads[to]++
}

func (s *serving) load(node string) int {
	s.mu.Lock()
	defer s.mu.Unlock()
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
