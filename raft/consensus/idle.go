package consensus

import (
	"slices"
	"time"

	hraft "github.com/hashicorp/raft"
)

// The library has no setting that slows its messages to some followers only, so the transport holds
// back those that tell a follower nothing. See "Idle traffic" in DESIGN.md.

// These periods are in election timeouts.
const (
	// holdHeartbeat is how long a heartbeat to a patient non-voter waits. It is half of timeout below,
	// and of the silence that lag and autopilot accept.
	holdHeartbeat = 2
	// holdAppend is how long an empty append to a settled follower waits.
	holdAppend = 10
	// leaderSilence is how long a non-voter keeps a silent leader.
	leaderSilence = 4
)

// isHeartbeat tells Raft's heartbeats from its appends, which may be empty too.
func isHeartbeat(args *hraft.AppendEntriesRequest) bool {
	return args.PrevLogEntry == 0 && len(args.Entries) == 0
}

// hold delays a call for as long as it is of no use to the follower. It returns an error if this
// node has stopped leading, because the call would then only delay the election.
func (n *Node) hold(id hraft.ServerID, args *hraft.AppendEntriesRequest) error {
	woken, grown := n.followers.idle(string(id), args)
	if woken == nil {
		return nil
	}
	<-n.started
	limit := holdAppend * n.config.Timing.Election
	if isHeartbeat(args) {
		if !n.hasSuffrage(id, hraft.Nonvoter) {
			return nil
		}
		limit = holdHeartbeat * n.config.Timing.Election
	}
	leads := func() bool { return n.raft.State() == hraft.Leader && n.raft.CurrentTerm() == args.Term }
	if leads() { // a later change of state closes woken
		select {
		case <-woken:
		case <-grown:
		case <-time.After(limit):
		}
	}
	if !leads() {
		return errNotLeader
	}
	return nil
}

func (n *Node) hasSuffrage(id hraft.ServerID, suffrage hraft.ServerSuffrage) bool {
	return slices.ContainsFunc(n.raft.GetConfiguration().Configuration().Servers, func(s hraft.Server) bool {
		return s.Suffrage == suffrage && s.ID == id
	})
}

// idle returns the channels that end the wait of a call, or nil if it must be sent now.
func (f *followers) idle(name string, args *hraft.AppendEntriesRequest) (woken, grown <-chan struct{}) {
	f.mu.Lock()
	defer f.mu.Unlock()
	p := f.by[name]
	switch {
	case args.Term != f.term || len(args.Entries) > 0:
		return nil, nil
	case isHeartbeat(args):
		if !p.patient || f.attended[name] > 0 {
			return nil, nil
		}
	case p.settled != f.newest:
		return nil, nil
	default:
		grown = f.grown.wait()
	}
	woken = p.woken.wait()
	f.by[name] = p
	return woken, grown
}

// appending notes that the log is about to end at an index. The appends that wait are thus sent
// during the write, and are not in the way of its entries.
func (f *followers) appending(last uint64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.newest = last
	f.grown.fire()
}

// doubt forgets that a follower is idle, and sends the calls that wait for it.
func (f *followers) doubt(name string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if p, known := f.by[name]; known {
		p.doubt()
		f.by[name] = p
	}
}

// doubtAll is doubt for every follower.
func (f *followers) doubtAll() {
	f.mu.Lock()
	defer f.mu.Unlock()
	for name, p := range f.by {
		p.doubt()
		f.by[name] = p
	}
}

func (p *follower) doubt() {
	p.settled, p.patient = 0, false
	p.woken.fire()
}

// Attend has the leader send a member heartbeats as often as a voter, until done is called. The
// member's LastAnswer is then as recent as a voter's.
func (n *Node) Attend(node string) (done func()) {
	f := &n.followers
	add := func(delta int) {
		f.mu.Lock()
		defer f.mu.Unlock()
		if f.attended == nil {
			f.attended = map[string]int{}
		}
		if f.attended[node] += delta; f.attended[node] == 0 {
			delete(f.attended, node)
		}
	}
	add(1)
	f.doubt(node)
	return func() { add(-1) }
}

// patient reports whether this node accepts slow heartbeats.
func (n *Node) patient() bool {
	select {
	case <-n.started:
		return !n.hasSuffrage(hraft.ServerID(n.config.Node), hraft.Voter)
	default:
		return false
	}
}

// timeLeft is how much longer a non-voter keeps a leader that stays silent.
func (n *Node) timeLeft() time.Duration {
	return leaderSilence*n.config.Timing.Election - time.Since(n.raft.LastContact())
}

// quietLeader returns the leader that Raft has forgotten between two slow heartbeats.
func (n *Node) quietLeader() (claim, bool) {
	c := n.claims.newest.Load()
	if c == nil {
		return claim{}, false
	}
	return *c, c.term == n.raft.CurrentTerm() && n.timeLeft() > 0 && n.stream.latest.Load() != nil && n.patient()
}

// signal wakes the goroutines that wait for an event. Its owner's mutex guards it.
type signal struct{ c chan struct{} }

// wait returns a channel that the next fire closes.
func (s *signal) wait() <-chan struct{} {
	if s.c == nil {
		s.c = make(chan struct{})
	}
	return s.c
}

func (s *signal) fire() {
	if s.c != nil {
		close(s.c)
		s.c = nil
	}
}
