package storagenode

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/replica/link"
)

const (
	portProbeEvery = 2 * time.Second // also the timeout of a probe
	idlePortRounds = 3               // without a suspect, only one in so many rounds probes
	portNeighbours = 2               // probed besides the suspects
	maxPortSuspect = 30              // with the neighbours, what a heartbeat can report
)

// portWatch probes other servers' replica ports, for the leader's verdicts. It probes the suspects,
// and the next nodes by name. Those show whether this server reaches any port, and reveal a blocked
// port that no volume uses. The zero value is ready to use.
type portWatch struct {
	mu      sync.Mutex
	asked   []string          // by the leader
	failed  map[string]bool   // nodes to which a primary could not connect since the last round
	answers map[string]bool   // of the last round, by node; nil if there is nothing to report
	mtus    map[string]uint32 // towards those that failed because only small packets pass
}

// suspect records that a primary could not connect to a replica on a node.
func (w *portWatch) suspect(node string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.failed == nil {
		w.failed = map[string]bool{}
	}
	w.failed[node] = true
}

// ask records which nodes the leader wants probed.
func (w *portWatch) ask(nodes []string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.asked = nodes
}

// report returns the answers for a heartbeat. The caller must not change them.
func (w *portWatch) report() (answers map[string]bool, mtus map[string]uint32) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.answers, w.mtus
}

// takeSuspects returns the nodes that the next round must probe, the leader's first.
func (w *portWatch) takeSuspects() []string {
	w.mu.Lock()
	defer w.mu.Unlock()
	list := slices.Concat(w.asked, slices.Sorted(maps.Keys(w.failed)))
	for _, node := range slices.Sorted(maps.Keys(w.answers)) {
		if !w.answers[node] {
			list = append(list, node)
		}
	}
	w.failed = nil
	return list
}

// record stores the answers of a round, and reports whether the leader has news to hear.
func (w *portWatch) record(answers map[string]bool, mtus map[string]uint32) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if len(w.asked) == 0 && !slices.Contains(slices.Collect(maps.Values(answers)), false) {
		answers = nil
	}
	changed := !maps.Equal(answers, w.answers)
	w.answers, w.mtus = answers, mtus
	return changed
}

// watchReplicaPorts runs the server's portWatch until ctx ends.
func (s *Server) watchReplicaPorts(ctx context.Context) {
	w, round := &s.registrar.ports, 0
	wait.Every(ctx, portProbeEvery, func() {
		round++
		var answers map[string]bool
		var mtus map[string]uint32
		if suspects := w.takeSuspects(); len(suspects) > 0 || round%idlePortRounds == 0 {
			answers, mtus = s.probePorts(ctx, portTargets(s.machine.View(), s.Node, suspects))
		}
		if w.record(answers, mtus) {
			s.registrar.reportNow()
		}
	})
}

// portTargets returns the suspects and this node's neighbours, except nodes that are down.
func portTargets(v *metadata.View, self string, suspects []string) (targets []*metapb.Node) {
	add := func(n *metapb.Node, limit int) {
		if len(targets) < limit && n.GetName() != self && n.GetReplicaAddress() != "" && v.Outage(n.GetName()) == nil && !slices.Contains(targets, n) {
			targets = append(targets, n)
		}
	}
	for _, name := range suspects {
		add(v.Node(name), maxPortSuspect)
	}
	nodes, limit := v.Nodes(), len(targets)+portNeighbours
	at := slices.IndexFunc(nodes, func(n *metapb.Node) bool { return n.GetName() == self })
	for i := range nodes {
		add(nodes[(at+1+i)%len(nodes)], limit)
	}
	return targets
}

func (s *Server) probePorts(ctx context.Context, nodes []*metapb.Node) (answers map[string]bool, mtus map[string]uint32) {
	ctx, cancel := context.WithTimeout(ctx, portProbeEvery)
	defer cancel()
	errs := atOnce(nodes, func(n *metapb.Node) error { return s.dialer.Probe(ctx, n.GetReplicaAddress()) })
	answers, mtus = map[string]bool{}, map[string]uint32{}
	for i, n := range nodes {
		answers[n.GetName()] = errs[i] == nil
		if mismatch, ok := errors.AsType[*link.MTUError](errs[i]); ok {
			mtus[n.GetName()] = uint32(mismatch.MTU)
		}
	}
	return answers, mtus
}
