package consensus

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	hraft "github.com/hashicorp/raft"
)

const (
	// maxTrailing is how many entries a busy follower may lack.
	maxTrailing = 1000
	// behindAfter is how many election timeouts a follower may lack committed entries, or a write to
	// the data directory may take, before that is reported.
	behindAfter = 10
	// silentAfter replaces behindAfter for a follower that does not answer at all. It exceeds the
	// time after which the application reports a stopped server as down.
	silentAfter = 26
)

// followers is what a leader has learned from the answers to its AppendEntries calls.
type followers struct {
	sent atomic.Uint64 // numbers the calls

	mu       sync.Mutex
	term     uint64 // earlier answers are discarded
	began    time.Time
	by       map[string]follower
	answered signal // at each answer

	newest   uint64         // the last index of this node's log, including a write in progress
	grown    signal         // at each change of newest
	attended map[string]int // callers of Attend, by member
}

type follower struct {
	accepted uint64    // number of the newest call that it accepted as its leader's
	stored   uint64    // the newest index that it acknowledged
	current  time.Time // when it last held the committed entries
	reverted bool      // it lost acknowledged entries, and has not caught up since
	refuses  bool      // its last append failed

	settled uint64 // it has the log up to this index, and knows that to be committed; 0: unknown
	patient bool   // it accepts slow heartbeats
	woken   signal // sends its held calls

	change roleChange // its last promotion or demotion in this term
}

// begin starts a term. It returns false for an earlier one. mu is held.
func (f *followers) begin(term uint64) bool {
	if term > f.term {
		f.term, f.began, f.by = term, time.Now(), map[string]follower{}
	}
	return term == f.term
}

// record notes the answer to a call.
func (f *followers) record(name string, call uint64, args *hraft.AppendEntriesRequest, resp *hraft.AppendEntriesResponse) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if resp.Term != args.Term || !f.begin(args.Term) {
		return
	}
	p := f.by[name]
	p.accepted = max(p.accepted, call)
	switch stored := args.PrevLogEntry + uint64(len(args.Entries)); {
	case isHeartbeat(args): // its LastLog may predate a concurrent append
		p.patient = resp.NoRetryBackoff
		if p.settled != 0 && p.settled == f.newest { // its appends are held
			p.current = time.Now()
		}
	case resp.Success:
		p.stored, p.settled, p.refuses = stored, min(stored, args.LeaderCommitIndex), false
		if stored >= args.LeaderCommitIndex || !p.reverted && len(args.Entries) > 0 && stored+maxTrailing >= args.LeaderCommitIndex {
			p.current, p.reverted = time.Now(), false
		}
	case resp.LastLog < p.stored:
		p.stored, p.reverted = 0, true
	default:
		p.refuses = !resp.NoRetryBackoff
	}
	f.by[name] = p
	f.answered.fire()
}

// confirmed reports whether a majority of the voters has accepted a call of a term that is numbered
// above since. The channel is closed when that may have changed.
func (f *followers) confirmed(leader string, voters []string, term, since uint64) (bool, <-chan struct{}) {
	f.mu.Lock()
	defer f.mu.Unlock()
	votes := 0
	for _, name := range voters {
		if name == leader || f.term == term && f.by[name].accepted > since {
			votes++
		}
	}
	return votes >= quorum(len(voters)), f.answered.wait()
}

// admitted gives a new member the time to catch up that every member has at the start of a term.
func (f *followers) admitted(name string, term uint64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.begin(term) {
		f.by[name] = follower{current: time.Now()}
	}
}

// lag returns why a follower cannot be relied on to append, or "".
func (n *Node) lag(name string, term uint64) string {
	f, election := &n.followers, n.config.Timing.Election
	f.mu.Lock()
	defer f.mu.Unlock()
	if !f.begin(term) || n.hangs() { // then the leader is at fault
		return ""
	}
	p := f.by[name]
	since := min(time.Since(p.current), time.Since(f.began))
	switch silent := time.Since(n.LastAnswer(name)) > hungAfter*election; {
	case p.reverted:
		return "it has lost entries that it had acknowledged, as if --data was restored from an older copy"
	case since < behindAfter*election, silent && since < silentAfter*election:
		return ""
	case silent:
		return "it does not answer on its Raft port"
	case p.refuses:
		return "it fails to append new entries"
	}
	return fmt.Sprintf("it has lacked committed entries for %v", since.Round(time.Second))
}

var (
	errHangs  = errors.New("not sent: a write to the raft log is stalled")
	errAppend = errors.New("the follower cannot append to its log: check its --data")
)

// AppendEntries implements hraft.Transport.
func (t *transport) AppendEntries(id hraft.ServerID, target hraft.ServerAddress, args *hraft.AppendEntriesRequest, resp *hraft.AppendEntriesResponse) error {
	if err := t.node.hold(id, args); err != nil {
		return err
	}
	err := t.appendNow(id, target, args, resp)
	if err != nil || !resp.Success {
		t.node.followers.doubt(string(id))
	}
	return err
}

// appendNow makes a call without holding it, and records the answer.
func (t *transport) appendNow(id hraft.ServerID, target hraft.ServerAddress, args *hraft.AppendEntriesRequest, resp *hraft.AppendEntriesResponse) error {
	if t.node.withholds() {
		return errHangs
	}
	call := t.node.followers.sent.Add(1)
	if err := t.appendEntries(id, target, args, resp); err != nil {
		return err
	}
	t.node.followers.record(string(id), call, args, resp)
	if resp.Success || resp.NoRetryBackoff || resp.Term != args.Term || len(args.Entries) == 0 {
		return nil
	}
	// The logs match up to the previous entry, and the follower failed to store the rest. Raft would
	// take that for a mismatch and go back. The follower still learns how much of its log is committed.
	commit := *args
	commit.Entries, commit.LeaderCommitIndex = nil, min(args.LeaderCommitIndex, args.PrevLogEntry)
	return errors.Join(errAppend, t.appendEntries(id, target, &commit, new(hraft.AppendEntriesResponse)))
}

func (t *transport) appendEntries(id hraft.ServerID, target hraft.ServerAddress, args *hraft.AppendEntriesRequest, resp *hraft.AppendEntriesResponse) error {
	return t.send(id, target, func(at hraft.ServerAddress) error { return t.NetworkTransport.AppendEntries(id, at, args, resp) }, &resp.RPCHeader)
}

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
