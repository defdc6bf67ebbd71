package consensus

import (
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/gabion-storage/gabion/internal/wait"
)

// A sole voter elects itself. If its directory is an older copy, from before other servers got
// votes, it would overwrite their committed entries. So it first asks the members that it knows.

// forever is the election timeout of a node that must not campaign.
const forever = 100 * 365 * 24 * time.Hour

// slowAnswer is how many election timeouts a sole voter waits if any member is running.
const slowAnswer = 10

// memberAhead returns a member whose log or term is newer than that of this sole voter, or "". No
// member can be ahead, unless this directory has lost state. Members that do not answer in time
// are ignored, because a sole voter must start without them.
func (n *Node) memberAhead(c contents, trans *transport) string {
	term, err := n.logs.GetUint64([]byte("CurrentTerm"))
	if err != nil {
		return "" // Raft reports it
	}
	answers, asked := make(chan string, len(c.configuration.Servers)), 0
	for _, s := range c.configuration.Servers {
		if string(s.ID) == n.config.Node {
			continue
		}
		asked++
		n.wait.Go(func() {
			// A message of term 0 changes nothing, and its refusal tells the term and the last index.
			ask := &hraft.AppendEntriesRequest{RPCHeader: hraft.RPCHeader{ProtocolVersion: hraft.ProtocolVersionMax}}
			var resp hraft.AppendEntriesResponse
			if trans.appendEntries(s.ID, s.Address, ask, &resp) == nil && (resp.Term > term || resp.LastLog > c.last) {
				answers <- string(s.ID)
			} else {
				answers <- ""
			}
		})
	}
	tick := time.NewTicker(n.config.Timing.Election)
	defer tick.Stop()
	for waited := 0; asked > 0; {
		select {
		case name := <-answers:
			if name != "" {
				return name
			}
			asked--
		case <-tick.C:
			if waited++; waited == slowAnswer || !n.stream.connected.Load() {
				return ""
			}
		}
	}
	return ""
}

// awaitOtherVoters restores the election timeout once a leader has sent a newer configuration.
func (n *Node) awaitOtherVoters() {
	n.log.Error("--data is an older copy: this server was the only voter then, and waits for a leader to update it. "+
		"If no other server has a vote, run `gabion metadata recover --data DIR` on the one with the newest metadata", "node", *n.ahead.Load())
	for wait.Sleep(n.lifetime, n.config.Timing.Election/5) {
		if onlyVoter(n.raft.GetConfiguration().Configuration(), n.config.Node) {
			continue
		}
		if err := n.resetTimeouts(); err != nil {
			n.log.Error("cannot restore the election timeout; restart this server", "err", err)
		}
		n.ahead.Store(nil)
		return
	}
}

// resetTimeouts sets the configured timeouts. If they are shorter than the present ones, Raft looks
// at its timer now.
func (n *Node) resetTimeouts() error { return n.setTimeouts(n.config.Timing.Election) }

func (n *Node) setTimeouts(d time.Duration) error {
	reload := n.raft.ReloadableConfig()
	reload.HeartbeatTimeout, reload.ElectionTimeout = d, d
	return n.raft.ReloadConfig(reload)
}
