package leader

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	// exportersEvery is the period of Exporters.Round.
	exportersEvery = 200 * time.Millisecond
	// silentAfter is how long a client, which reports every second, may fail to do so. It covers a
	// call that times out at a dead server, and its retry.
	silentAfter = 8 * time.Second
	// candidateFor is how long a report counts as an offer to export.
	candidateFor = 2 * time.Second
	// steadyAfter is how long a candidate must have reported before it replaces a silent exporter.
	// After an outage of all nodes, the exporter gets that long to report again.
	steadyAfter = 3 * time.Second
	// stepTimeout limits one step for one volume. The next round repeats it.
	stepTimeout = 10 * time.Second
)

// Exporters chooses the node that exports each shared file system, and replaces it when it fails.
// See csi/share/DESIGN.md. It is safe for concurrent use.
type Exporters struct {
	Env
	// Revoke ends an attachment, and waits until the primary has confirmed that.
	Revoke   func(context.Context, *metapb.Volume, *metapb.Attachment) error
	NewToken func() []byte
	// Go runs a function in the background, with a context that ends when the server stops.
	Go func(func(context.Context))

	mu       sync.Mutex
	timer    roundTimer
	now      time.Duration           // the time that this leader has observed
	heard    map[string]*lastReport  // by client id
	stepping map[string]bool         // the volumes with a step in progress
	refusals map[string]string       // by volume id, why its last step failed, while it needs one
	problems map[string]ShareProblem // by volume id; replaced by each round
	revision uint64                  // of problems
}

// lastReport is what a client has reported. The messages are nil before its first report.
type lastReport struct {
	at    time.Duration
	since time.Duration // it has reported without a long gap from then on
	node  *metapb.ReportSharesRequest
	*metapb.ShareReport
}

// ShareProblem is the worst problem of a shared file system.
type ShareProblem struct {
	Text    string // a sentence without its full stop
	Blocked bool   // some node's I/O cannot proceed
}

// Hear records a node's reports. It ignores those of clients that are not the node's.
func (e *Exporters) Hear(v *metadata.View, in *metapb.ReportSharesRequest) {
	e.mu.Lock()
	defer e.mu.Unlock()
	for _, r := range in.GetShares() {
		c := v.Volume(query.ID(r.GetVolumeId())).GetShare().Client(r.GetClientId())
		if c != nil && c.GetNode() == in.GetNode() && e.heard != nil {
			last := e.last(c)
			if last.ShareReport == nil || e.now-last.at >= silentAfter/2 {
				last.since = e.now
			}
			e.heard[c.GetId()] = &lastReport{e.now, last.since, in, r}
		}
	}
}

// State returns the answer to one of a node's reports.
func (e *Exporters) State(v *metadata.View, node string, r *metapb.ShareReport) *metapb.ShareState {
	vol := v.Volume(query.ID(r.GetVolumeId()))
	c := vol.GetShare().Client(r.GetClientId())
	if c == nil || c.GetNode() != node || c.GetRevoking() {
		return &metapb.ShareState{}
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	out := &metapb.ShareState{Client: c, Size: vol.GetSize()}
	if a, exporter := exporterOf(v, vol); a != nil && !a.GetRevoking() {
		out.Exporter, out.AttachmentId, out.Capacity = exporter, a.GetId(), e.last(exporter).GetCapacity()
	}
	if p := e.problems[vol.GetId()]; p.Blocked && out.Capacity == 0 {
		out.Outage = p.Text
	}
	if out.Exporter == c {
		out.Share = vol.GetShare()
		for _, other := range out.Share.GetClients() {
			if e.silent(other) {
				out.Silent = append(out.Silent, other.GetId())
			}
		}
	}
	return out
}

// Problems returns the problems that the last round found, by volume id. The map is read-only.
func (e *Exporters) Problems() map[string]ShareProblem {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.problems
}

// Revision rises whenever Problems changes.
func (e *Exporters) Revision() uint64 {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.revision
}

// Round starts the next step for each shared volume that needs one.
func (e *Exporters) Round(_ context.Context, term uint64) {
	e.mu.Lock()
	defer e.mu.Unlock()
	passed, newTerm := e.timer.lap(term, e.Clock())
	e.now += min(passed, time.Second) // a leader that was frozen has heard nothing meanwhile
	v, before, refusals, problems := e.View(), e.heard, e.refusals, e.problems
	if newTerm {
		before, refusals = nil, nil
	}
	e.heard, e.refusals, e.problems = map[string]*lastReport{}, map[string]string{}, map[string]ShareProblem{}
	for vol := range v.Shared() {
		for _, c := range vol.GetShare().GetClients() {
			if e.heard[c.GetId()] = before[c.GetId()]; before[c.GetId()] == nil {
				e.heard[c.GetId()] = &lastReport{at: e.now}
			}
		}
		if step := e.next(v, vol); step != nil {
			if e.refusals[vol.GetId()] = refusals[vol.GetId()]; !e.stepping[vol.GetId()] {
				e.start(vol.GetId(), step)
			}
		}
		if p := e.problem(v, vol); p.Text != "" {
			e.problems[vol.GetId()] = p
		}
	}
	if !maps.Equal(problems, e.problems) {
		e.revision++
	}
}

// start runs a step in the background, so that a volume without a primary delays no other.
func (e *Exporters) start(volume string, step func(context.Context) error) {
	if e.stepping == nil {
		e.stepping = map[string]bool{}
	}
	e.stepping[volume] = true
	e.Go(func(ctx context.Context) {
		ctx, cancel := context.WithTimeout(ctx, stepTimeout)
		defer cancel()
		err := step(ctx)
		e.mu.Lock()
		defer e.mu.Unlock()
		delete(e.stepping, volume)
		if delete(e.refusals, volume); err != nil {
			e.refusals[volume] = err.Error()
		}
	})
}

// next returns the step that a volume needs, or nil.
func (e *Exporters) next(v *metadata.View, vol *metapb.Volume) func(context.Context) error {
	var commands []*metapb.ShareCommand
	clients := vol.GetShare().GetClients()
	a, exporter := exporterOf(v, vol)
	candidate := e.candidate(clients)
	steady := candidate != nil && e.now-e.last(candidate).since >= steadyAfter
	switch {
	case a == nil && candidate != nil:
		export := &metapb.Attachment{Id: block.NewUUID().String(), Node: candidate.GetNode(), Token: e.NewToken()}
		commands = append(commands, &metapb.ShareCommand{Kind: &metapb.ShareCommand_Export{Export: export}})
	case a == nil:
	case a.GetRevoking(), e.last(exporter).GetResigned() == a.GetId(),
		e.silent(exporter) && (steady || slices.ContainsFunc(clients, (*metapb.ShareClient).GetRevoking)):
		return func(ctx context.Context) error { return e.Revoke(ctx, vol, a) }
	}
	for _, c := range clients {
		if n := e.last(c).node; c.GetRevoking() && slices.Contains(e.last(exporter).GetClosed(), c.GetId()) {
			commands = append(commands, &metapb.ShareCommand{Kind: &metapb.ShareCommand_Remove{Remove: c.GetId()}})
		} else if n != nil && (n.GetAddress() != c.GetAddress() || !bytes.Equal(n.GetKey(), c.GetKey())) {
			at := &metapb.ShareClient{Id: c.GetId(), Address: n.GetAddress(), Key: n.GetKey()}
			commands = append(commands, &metapb.ShareCommand{Kind: &metapb.ShareCommand_Locate{Locate: at}})
		}
	}
	if commands == nil {
		return nil
	}
	return func(ctx context.Context) (failure error) {
		for _, c := range commands {
			c.VolumeId = vol.GetId()
			_, err := e.Propose(ctx, &metapb.Command{Kind: &metapb.Command_Share{Share: c}})
			failure = cmp.Or(failure, err)
		}
		return failure
	}
}

// candidate returns the client that has offered to export most recently, or nil. If the state
// machine refuses that one, another's report soon takes its place.
func (e *Exporters) candidate(clients []*metapb.ShareClient) (best *metapb.ShareClient) {
	for _, c := range clients {
		if r := e.last(c); r.GetCandidate() && !c.GetRevoking() && e.now-r.at < candidateFor && (best == nil || r.at > e.last(best).at) {
			best = c
		}
	}
	return best
}

// problem returns a volume's worst problem. The exporter's comes first, as it explains the others'.
func (e *Exporters) problem(v *metadata.View, vol *metapb.Volume) (worst ShareProblem) {
	_, exporter := exporterOf(v, vol)
	if exporter != nil && e.silent(exporter) {
		return ShareProblem{fmt.Sprintf("Its exporter, node %s, has stopped reporting", exporter.GetNode()), true}
	}
	for _, c := range vol.GetShare().GetClients() {
		r := e.last(c)
		if r.GetProblem() == "" || e.silent(c) || c.GetRevoking() {
			continue
		}
		if refusal := e.refusals[vol.GetId()]; refusal != "" && r.GetBlocked() {
			return ShareProblem{"The metadata service cannot update its export: " + refusal, true}
		}
		explains := c == exporter || exporter == nil && !r.GetCandidate()
		if worst.Text == "" || explains {
			worst.Text = fmt.Sprintf("Node %s %s", c.GetNode(), r.GetProblem())
		}
		worst.Blocked = worst.Blocked || r.GetBlocked()
	}
	return worst
}

func (e *Exporters) last(c *metapb.ShareClient) *lastReport {
	if r := e.heard[c.GetId()]; r != nil {
		return r
	}
	return &lastReport{at: e.now}
}

func (e *Exporters) silent(c *metapb.ShareClient) bool { return e.now-e.last(c).at >= silentAfter }

// exporterOf returns the attachment of a shared volume and its client, or two nils.
func exporterOf(v *metadata.View, vol *metapb.Volume) (*metapb.Attachment, *metapb.ShareClient) {
	for _, a := range v.Attachments(query.ID(vol.GetId())) {
		for _, c := range vol.GetShare().GetClients() {
			if c.GetNode() == a.GetNode() {
				return a, c
			}
		}
	}
	return nil, nil
}
