package consensus

import (
	"errors"
	"math"
	"slices"
	"sync"
	"time"

	hraft "github.com/hashicorp/raft"
)

// This file promotes and demotes members, and tracks which voters have stored each change. See
// "Acknowledged roles" in DESIGN.md.

// roleChange is a promotion or a demotion. The zero value is no change.
type roleChange struct {
	from  hraft.ServerSuffrage
	index uint64 // of its log entry, or uncommitted
}

// uncommitted stands for the index of a change until Raft returns it.
const uncommitted = math.MaxUint64

// AcknowledgedMembers is like Members, but on the leader a promoted or demoted member keeps its
// former role until every voter that keeps up with the log has stored the change. Before that, the
// voters may be unable to elect another leader.
func (n *Node) AcknowledgedMembers() (voters, learners []string) {
	c := n.raft.GetConfiguration().Configuration()
	c = c.Clone()
	if state, _ := n.Leadership(); state.Leads {
		awaited, _ := rolesIn(c)
		awaited = slices.DeleteFunc(awaited, func(name string) bool { return name == n.config.Node || n.lag(name, state.Term) != "" })
		n.followers.hideUnstored(c.Servers, awaited)
	}
	return rolesIn(c)
}

// hideUnstored gives each server its former role if one of the voters lacks the change.
func (f *followers) hideUnstored(servers []hraft.Server, voters []string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for i, s := range servers {
		change := f.by[string(s.ID)].change
		if slices.ContainsFunc(voters, func(name string) bool { return f.by[name].stored < change.index }) {
			servers[i].Suffrage = change.from
		}
	}
}

func (f *followers) setChange(id hraft.ServerID, term uint64, change roleChange) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.begin(term) {
		p := f.by[string(id)]
		p.change = change
		f.by[string(id)] = p
	}
}

// changeRole requests the promotion or demotion of a member whose role is from, and tracks the log
// entry. The caller must wait for the future.
func (n *Node) changeRole(id hraft.ServerID, from hraft.ServerSuffrage, request func() hraft.IndexFuture) hraft.IndexFuture {
	if !n.hasSuffrage(id, from) {
		return request()
	}
	term := n.raft.CurrentTerm()
	n.followers.setChange(id, term, roleChange{from, uncommitted})
	future := request()
	return withCallback(future, func() {
		var change roleChange
		if future.Error() == nil {
			change = roleChange{from, future.Index()}
		}
		n.followers.setChange(id, term, change)
	})
}

var errSilent = errors.New("not promoted: the server does not answer")

// promote gives a member a vote. Raft counts a new voter's last answer towards the leader's lease
// at once, so promote first waits for a recent one. Without it, promote does not enlarge the
// quorum. The caller must wait for the future.
func (n *Node) promote(id hraft.ServerID, address hraft.ServerAddress, previous uint64, timeout time.Duration) hraft.IndexFuture {
	since := n.followers.sent.Load()
	done := n.Attend(string(id))
	silent := n.hasSuffrage(id, hraft.Nonvoter) && !n.awaitAnswer(id, since)
	if voters, _ := n.Members(); silent && quorum(len(voters)+1) > quorum(len(voters)) {
		done()
		return failedFuture{errSilent}
	}
	request := func() hraft.IndexFuture { return n.raft.AddVoter(id, address, previous, timeout) }
	return withCallback(n.changeRole(id, hraft.Nonvoter, request), done)
}

// awaitAnswer reports whether a member accepts a call that is numbered above since, within an
// election timeout.
func (n *Node) awaitAnswer(id hraft.ServerID, since uint64) bool {
	term, late := n.raft.CurrentTerm(), time.After(n.config.Timing.Election)
	for {
		confirmed, answered := n.followers.confirmed(n.config.Node, []string{string(id)}, term, since)
		if confirmed {
			return true
		}
		select {
		case <-answered:
		case <-late:
			return false
		}
	}
}

// failedFuture is a request that never reached Raft.
type failedFuture struct{ err error }

// Error implements hraft.Future.
func (f failedFuture) Error() error { return f.err }

// Index implements hraft.IndexFuture.
func (failedFuture) Index() uint64 { return 0 }

// withCallback returns a future that calls done once, when its Error has the outcome.
func withCallback(future hraft.IndexFuture, done func()) hraft.IndexFuture {
	return callbackFuture{future, sync.OnceFunc(done)}
}

type callbackFuture struct {
	hraft.IndexFuture
	done func()
}

// Error implements hraft.Future.
func (f callbackFuture) Error() error {
	defer f.done()
	return f.IndexFuture.Error()
}

// piloted is Raft as autopilot drives it.
type piloted struct {
	*hraft.Raft
	node *Node
}

// AddVoter implements autopilot.Raft.
func (p piloted) AddVoter(id hraft.ServerID, address hraft.ServerAddress, previous uint64, timeout time.Duration) hraft.IndexFuture {
	return p.node.promote(id, address, previous, timeout)
}

// DemoteVoter implements autopilot.Raft.
func (p piloted) DemoteVoter(id hraft.ServerID, previous uint64, timeout time.Duration) hraft.IndexFuture {
	return p.node.changeRole(id, hraft.Voter, func() hraft.IndexFuture { return p.Raft.DemoteVoter(id, previous, timeout) })
}
