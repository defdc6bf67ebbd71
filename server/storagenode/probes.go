package storagenode

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/client"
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

const (
	pathCheckEvery = time.Second
	// A path is cut when its probes have failed for this long. A full link can pass for an MTU
	// mismatch more easily than for silence.
	silentPathAfter, narrowPathAfter = 5 * time.Second, 15 * time.Second
)

// pathWatch finds the nodes that this server cannot reach for its clients. It probes nothing while
// the clients get answers. See "Cut paths" in raft/internal/leader/DESIGN.md.
type pathWatch struct {
	stalls stallWatch
	// detour reaches the leader through any server, because the cut path may lead to the leader too.
	// It is nil while no client has waited long and no path is cut.
	detour atomic.Pointer[client.Client]

	// These are used by check only.
	failing  map[string]time.Time        // since when, by node
	suspects map[block.VolumeID][]string // the nodes that failed the last probe for a volume's clients
}

// pathProbe is the outcome of probing a node.
type pathProbe struct {
	silent    bool // its NBD port
	narrow    bool // only small packets pass
	noReplica bool // its replica port failed
}

// pathProber is what a pathWatch needs of its server.
type pathProber struct {
	self    string
	relays  func(block.VolumeID) bool
	nodesOf func(block.VolumeID) []string // the primary, and the nodes with replicas
	probe   func(nodes []string) map[string]pathProbe
	clock   func() time.Time
}

// check takes the counts of requests, and returns the cut paths of the volumes that have clients here,
// those with waiting clients first. stalled says whether a client has waited long, for any reason.
func (w *pathWatch) check(p pathProber, requests map[block.VolumeID]daemon.Progress) (list []*metapb.CutPaths, stalled bool) {
	began := p.clock()
	w.stalls.sample(requests, p.relays, began)
	waited, watched, all := map[block.VolumeID]time.Duration{}, map[block.VolumeID][]string{}, []string(nil)
	for id := range requests {
		if s, waits := w.stalls.stalls[id]; waits {
			waited[id] = began.Sub(s.since)
		}
		if waited[id] > 0 || len(w.suspects[id]) > 0 {
			watched[id] = distinctOthers(slices.Concat(w.suspects[id], p.nodesOf(id)), p.self)
			all = append(all, watched[id]...)
		}
	}
	probes, failing := p.probe(distinctOthers(all, p.self)), map[string]time.Time{}
	for node, outcome := range probes {
		if outcome.silent || outcome.narrow {
			failing[node] = cmp.Or(w.failing[node], began)
		}
	}
	w.failing, w.suspects = failing, map[block.VolumeID][]string{}
	for id, nodes := range watched {
		w.suspects[id] = slices.DeleteFunc(nodes, func(node string) bool { return failing[node].IsZero() })
		waiting := waited[id] > 0 && waited[id]+p.clock().Sub(began) >= silentPathAfter
		cut := &metapb.CutPaths{VolumeId: id.String(), Nodes: w.cutOff(p, w.suspects[id], probes), Waiting: waiting}
		if cut.Nodes != nil && waiting {
			list = slices.Insert(list, 0, cut)
		} else if cut.Nodes != nil {
			list = append(list, cut)
		}
		stalled = stalled || waiting
	}
	return list, stalled
}

// cutOff returns the suspects that have failed for long enough. It adds this node if that could not
// serve the volume itself, because it would lack two replicas.
func (w *pathWatch) cutOff(p pathProber, suspects []string, probes map[string]pathProbe) (cut []string) {
	lacks := 0
	for _, node := range suspects {
		if age := p.clock().Sub(w.failing[node]); age >= narrowPathAfter || age >= silentPathAfter && probes[node].silent {
			if cut = append(cut, node); probes[node].noReplica {
				lacks++
			}
		}
	}
	if lacks > 1 {
		return append(cut, p.self)
	}
	return cut
}

func distinctOthers(nodes []string, self string) []string {
	slices.Sort(nodes)
	return slices.DeleteFunc(slices.Compact(nodes), func(node string) bool { return node == self || node == "" })
}

// watchPaths runs the server's pathWatch until ctx ends, and reports its findings.
func (s *Server) watchPaths(ctx context.Context) {
	defer s.useDetour(false)
	prober := pathProber{
		self: s.Node, relays: s.relays, nodesOf: s.nodesOf, clock: time.Now,
		probe: func(nodes []string) map[string]pathProbe { return s.probePaths(ctx, nodes) },
	}
	reported := false // the leader has a list that is not empty
	wait.Every(ctx, pathCheckEvery, func() {
		list, stalled := s.paths.check(prober, s.traffic.Progress())
		if s.useDetour(stalled || len(list) > 0); len(list) == 0 && !reported {
			return
		}
		call, cancel := context.WithTimeout(ctx, locateTimeout)
		defer cancel()
		in := &metapb.ReportCutPathsRequest{Node: s.Node, Volumes: fitting(list, new(maxHeartbeat/2))}
		if _, err := s.towardsLeader().ReportCutPaths(call, in); err != nil {
			s.log.Debug("cut paths not reported", "err", err) // the next round repeats it, or the list expires
		}
		reported = len(list) > 0
	})
}

// relays reports whether this server's clients of a volume depend on another server.
func (s *Server) relays(id block.VolumeID) bool { return !s.manager.Serves(id) }

func (s *Server) nodesOf(id block.VolumeID) []string {
	view := s.machine.View()
	nodes := []string{view.Grant(id).GetNode()}
	for _, m := range view.Replicas(id) {
		disk, _ := block.ParseUUID(m.GetDiskId()) // the state machine has validated it
		nodes = append(nodes, view.Disk(block.DiskID{UUID: disk}).GetNode())
	}
	return nodes
}

// probePaths probes both data ports of the nodes that are still registered.
func (s *Server) probePaths(ctx context.Context, nodes []string) map[string]pathProbe {
	ctx, cancel := context.WithTimeout(ctx, portProbeEvery)
	defer cancel()
	view, outcomes := s.machine.View(), make([]pathProbe, len(nodes))
	var probes sync.WaitGroup
	for i, name := range nodes {
		if n := view.Node(name); n != nil {
			probes.Go(func() { outcomes[i].silent = !s.relay.Reaches(ctx, n.GetNbdAddress()) })
			probes.Go(func() {
				err := s.dialer.Probe(ctx, n.GetReplicaAddress())
				outcomes[i].noReplica, outcomes[i].narrow = err != nil, errors.As(err, new(*link.MTUError))
			})
		}
	}
	probes.Wait()
	byNode := map[string]pathProbe{}
	for i, name := range nodes {
		byNode[name] = outcomes[i]
	}
	return byNode
}

// towardsLeader returns the client for the calls that get relayed clients past a cut path.
func (s *Server) towardsLeader() *client.Client {
	return cmp.Or(s.paths.detour.Load(), s.control.client)
}

// useDetour opens or closes the pathWatch's detour. That starts at this server, and continues with the
// servers that it reaches.
func (s *Server) useDetour(needed bool) {
	switch open := s.paths.detour.Load(); {
	case open != nil && !needed:
		_ = s.paths.detour.Swap(nil).Close() // never fails
	case open == nil && needed:
		addresses := []string{s.ownAddress()}
		for _, n := range s.machine.View().Nodes() {
			if n.GetName() != s.Node && n.GetMetadataAddress() != "" && s.paths.failing[n.GetName()].IsZero() {
				addresses = append(addresses, n.GetMetadataAddress())
			}
		}
		detour, err := s.identity.dial(addresses...)
		if err != nil {
			s.log.Warn("cannot call the metadata service through other servers", "err", err)
		}
		s.paths.detour.Store(detour)
	}
}
