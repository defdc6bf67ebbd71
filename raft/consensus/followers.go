package consensus

import (
	"errors"
	"fmt"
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
