package liveness

import (
	"cmp"
	"maps"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/primaries"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Serving is what the leader knows about primaries beyond the replicated state. It only steers
// their choice, so it may lag. The zero value is empty.
type Serving struct {
	mu sync.Mutex
	// The primary of each attached volume or, if it has none, the node that its client was sent to.
	counted map[block.VolumeID]string
	loads   map[string]int // entries of counted, by node
	weight  primaries.Weight
	entries map[block.VolumeID]string // the server that last looked up the primary for a client
	servers map[string]ServerHealth   // by node

	revision uint64
}

// ServerHealth is what a server process has said about its ability to serve.
type ServerHealth struct {
	Process    string
	Unready    bool      // it is starting or stopping
	Overloaded bool      // it has lately been short of CPU or bandwidth
	GaveUp     time.Time // when it last resigned from a volume that it could not serve
}

// Revision returns a number that rises with every change, except by Recount.
func (s *Serving) Revision() uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.revision
}

// Recount counts the loads again, and forgets detached volumes and ended processes.
func (s *Serving) Recount(v *metadata.View, attached []block.VolumeID) {
	counted, loads := make(map[block.VolumeID]string, len(attached)), map[string]int{}
	for _, id := range attached {
		counted[id] = cmp.Or(v.Grant(id).GetNode(), s.countedOn(id))
		loads[counted[id]]++
	}
	weight := primaries.WeightFor(len(attached), len(query.NodesWithDisks(v)))
	s.mu.Lock()
	defer s.mu.Unlock()
	s.counted, s.loads, s.weight = counted, loads, weight
	maps.DeleteFunc(s.entries, func(id block.VolumeID, _ string) bool { return len(v.Attachments(id)) == 0 })
	maps.DeleteFunc(s.servers, func(node string, h ServerHealth) bool { return v.Node(node).GetProcess() != h.Process })
}

// AddLoad adds an attached volume to a node's load, ahead of the next recount.
func (s *Serving) AddLoad(id block.VolumeID, node string) {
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
	s.revision++
}

func (s *Serving) countedOn(id block.VolumeID) string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.counted[id]
}

// Load returns how many attached volumes a node serves besides the given one.
func (s *Serving) Load(node string, besides block.VolumeID) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.counted[besides] == node {
		return s.loads[node] - 1
	}
	return s.loads[node]
}

// DistanceWeight returns the weight for the loads of the last recount.
func (s *Serving) DistanceWeight() primaries.Weight {
	s.mu.Lock()
	defer s.mu.Unlock()
	return max(s.weight, primaries.WeightFor(0, 0))
}

// SetEntry records that a client of a volume is connected to a node.
func (s *Serving) SetEntry(id block.VolumeID, node string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.entries == nil {
		s.entries = map[block.VolumeID]string{}
	}
	s.entries[id] = node
	s.revision++
}

// Entry returns the node that a volume's client last connected to, or "".
func (s *Serving) Entry(id block.VolumeID) string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.entries[id]
}

// Health returns what a node's registered process has said, or the zero value.
func (s *Serving) Health(n *metapb.Node) ServerHealth {
	s.mu.Lock()
	defer s.mu.Unlock()
	if h := s.servers[n.GetName()]; h.Process == n.GetProcess() {
		return h
	}
	return ServerHealth{}
}

// Report records the heartbeat of a node's registered process.
func (s *Serving) Report(n *metapb.Node, in *metapb.ReportDisksRequest) {
	s.update(n, func(h *ServerHealth) { h.Unready, h.Overloaded = in.GetUnready(), in.GetOverloaded() })
}

// SetGaveUp records that a node's registered process resigned from a volume.
func (s *Serving) SetGaveUp(n *metapb.Node, at time.Time) {
	s.update(n, func(h *ServerHealth) { h.GaveUp = at })
}

func (s *Serving) update(n *metapb.Node, change func(*ServerHealth)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.servers == nil {
		s.servers = map[string]ServerHealth{}
	}
	h := s.servers[n.GetName()]
	if h.Process != n.GetProcess() {
		h = ServerHealth{Process: n.GetProcess()}
	}
	if change(&h); h != s.servers[n.GetName()] {
		s.servers[n.GetName()] = h
		s.revision++
	}
}
