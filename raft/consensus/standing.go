package consensus

import (
	"context"
	"errors"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/gabion-storage/gabion/internal/wait"
)

// Standing is the leader's assessment of a member's log. The zero value is a sound member.
type Standing struct {
	// Problem and Warning are the member's own report of its data directory; see Progress.
	Problem, Warning string
	// Lag says why the leader finds that the member does not keep up with the log.
	Lag string
}

// Sound reports whether the member can be relied on to append.
func (s Standing) Sound() bool { return s.Problem == "" && s.Lag == "" }

// surveyed returns a member's answer to the leader's last survey.
func (n *Node) surveyed(name string) (p Progress, answered bool) {
	if by := n.survey.Load(); by != nil {
		p, answered = (*by)[name]
	}
	return p, answered
}

// Standing assesses a member. Only the leader can assess other members. It never waits.
func (n *Node) Standing(name string) Standing {
	if name == n.config.Node {
		return Standing{Problem: n.storageProblem(time.Now()), Warning: n.storageWarning()}
	}
	state, _ := n.Leadership()
	if !state.Leads {
		return Standing{}
	}
	p, _ := n.surveyed(name)
	return Standing{Problem: p.Problem, Warning: p.Warning, Lag: n.lag(name, state.Term)}
}

// soundVoters counts the other voters that could lead, and returns the one that is best suited.
func (n *Node) soundVoters(among func(node string) bool) (best hraft.Server, count int) {
	var newest uint64
	for _, s := range n.raft.GetConfiguration().Configuration().Servers {
		name := string(s.ID)
		p, answered := n.surveyed(name)
		lately := time.Since(n.LastAnswer(name)) < n.config.Timing.Election
		if s.Suffrage == hraft.Voter && name != n.config.Node && answered && lately && n.Standing(name).Sound() && among(name) {
			if count++; p.LastIndex >= newest {
				best, newest = s, p.LastIndex
			}
		}
	}
	return best, count
}

// abdicateIfUnsound transfers leadership if this node's data directory has a problem. If Raft's main
// loop already hangs in a write, the transport has the followers elect another leader instead.
func (n *Node) abdicateIfUnsound(ctx context.Context) {
	if problem := n.storageProblem(time.Now()); problem != "" && !n.hangs() {
		n.abdicate(ctx, problem, 1, anyNode)
	}
}

func anyNode(string) bool { return true }

// PassLead transfers leadership to a sound voter that lacks a problem of this node, if there is one.
func (n *Node) PassLead(ctx context.Context, problem string, to func(node string) bool) {
	n.abdicate(ctx, problem, 1, to)
}

// abstention is how many election timeouts a former leader leaves to the other voters.
const abstention = 10

// Abdicate transfers leadership if the other sound voters can elect a leader without this node, and
// logs the problem as the reason. It then keeps this node from standing for election, and blocks
// meanwhile: if the successor's first attempt failed, the former leader would often win again.
func (n *Node) Abdicate(ctx context.Context, problem string) {
	voters, _ := n.Members()
	if n.abdicate(ctx, problem, quorum(len(voters)), anyNode); n.raft.State() == hraft.Leader {
		return
	}
	period := abstention * n.config.Timing.Election
	err := n.setTimeouts(period)
	wait.Sleep(ctx, period)
	if err = errors.Join(err, n.resetTimeouts()); err != nil {
		n.log.Error("cannot change the election timeout; restart this server", "err", err)
	}
}

func (n *Node) abdicate(ctx context.Context, problem string, needed int, among func(node string) bool) {
	to, sound := n.soundVoters(among)
	if sound < needed || n.enter(ctx) != nil {
		return
	}
	n.log.Warn("giving up leadership of the metadata service", "node", string(to.ID), "err", problem)
	err := n.awaitUnlessHung(ctx, n.await(n.raft.LeadershipTransferToServer(to.ID, to.Address)))
	if err != nil && !errors.Is(err, errNotLeader) {
		n.log.Info("leadership not handed over", "err", err)
	}
}
