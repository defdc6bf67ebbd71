package consensus

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync/atomic"
	"time"

	hraft "github.com/hashicorp/raft"
	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
)

// probeFile is rewritten and synced periodically, so that an idle server notices a hung disk.
const probeFile = "probe"

// storage is the result of the probes of the data directory.
type storage struct {
	probing atomic.Pointer[time.Time] // start of the probe in progress
	last    atomic.Pointer[probed]
}

type probed struct {
	err              error
	full, nearlyFull bool
	available        int64
}

// watchStorage probes the data directory until the node stops.
func (n *Node) watchStorage() {
	for {
		began := time.Now()
		n.storage.probing.Store(&began)
		p := probe(n.config.Dir, int64(n.config.Policy.Segment))
		n.storage.last.Store(&p)
		n.storage.probing.Store(nil)
		if p.err == nil && !p.full {
			n.logs.retry()
		}
		if !wait.Sleep(n.lifetime, n.config.Timing.Survey) {
			return
		}
	}
}

// probe calls a file system full if the log's next segment does not fit, and nearly full if it has
// less than three segments, or less than both 5% and 1 GiB.
func probe(dir string, segment int64) (p probed) {
	var fs unix.Statfs_t
	if p.err = unix.Statfs(dir, &fs); p.err != nil {
		return p
	}
	if fs.Blocks > 0 { // ramfs has no size
		p.available = int64(fs.Bavail) * fs.Bsize
		p.full = p.available < segment || fs.Files > 0 && fs.Ffree == 0
		p.nearlyFull = p.available < max(3*segment, min(int64(fs.Blocks)*fs.Bsize/20, 1<<30))
	}
	f, err := os.OpenFile(filepath.Join(dir, probeFile), os.O_WRONLY|os.O_CREATE, 0o600)
	if err == nil {
		_, err = f.WriteAt([]byte{'\n'}, 0)
		err = errors.Join(err, unix.Fdatasync(int(f.Fd())), f.Close())
	}
	p.err = err
	return p
}

// storageProblem says why this node cannot rely on its data directory, or returns "". It never
// waits for the disk.
func (n *Node) storageProblem(now time.Time) string {
	waited, p := n.logs.stalled(now), n.storage.last.Load()
	if began := n.storage.probing.Load(); began != nil {
		waited = max(waited, now.Sub(*began))
	}
	switch failure := n.logs.failure.Load(); {
	case p != nil && p.full:
		return fmt.Sprintf("--data is full: the file system of %s has %s free", n.config.Dir, block.FormatSize(p.available))
	case failure != nil:
		return fmt.Sprintf("--data fails: %v", *failure)
	case waited > behindAfter*n.config.Timing.Election:
		return fmt.Sprintf("--data hangs: a write to %s has not finished after %v", n.config.Dir, waited.Round(time.Second))
	case p != nil && p.err != nil:
		return fmt.Sprintf("--data fails: %v", p.err)
	}
	if ahead := n.ahead.Load(); ahead != nil {
		return fmt.Sprintf("--data is an older copy: node %s has newer metadata than %s (it waits for a leader; "+
			"if no other server has a vote, see `gabion metadata recover`)", *ahead, n.config.Dir)
	}
	return ""
}

// stuck reports whether a write to the log has taken so long that commands fail instead of waiting.
func (n *Node) stuck() bool { return n.logs.stalled(time.Now()) > behindAfter*n.config.Timing.Election }

func (n *Node) storageError() error {
	return fmt.Errorf("on node %s, %s", n.config.Node, n.storageProblem(time.Now()))
}

// storageWarning says why the data directory may soon have a problem, or returns "".
func (n *Node) storageWarning() string {
	if p := n.storage.last.Load(); p != nil && p.nearlyFull {
		return fmt.Sprintf("--data is nearly full: the file system of %s has %s free", n.config.Dir, block.FormatSize(p.available))
	}
	return ""
}

// storageFull reports whether the last probe found the file system full.
func (n *Node) storageFull() bool {
	p := n.storage.last.Load()
	return p != nil && p.full
}

// logStorage logs when a problem of the data directory begins and ends, and wakes the calls that wait
// for a log that is stuck.
func (n *Node) logStorage() {
	for had := false; wait.Sleep(n.lifetime, n.config.Timing.Survey); {
		problem := n.storageProblem(time.Now())
		if problem != "" && !had {
			n.log.Error("this server cannot rely on its data directory; its volumes keep serving", "err", problem)
		} else if problem == "" && had {
			n.log.Info("the data directory works again")
		}
		if had = problem != ""; n.stuck() {
			n.leadership.wake()
		}
	}
}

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
