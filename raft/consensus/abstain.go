package consensus

import (
	"errors"

	hraft "github.com/hashicorp/raft"
)

var errAbstains = errors.New("this server is joining and has no log yet, so it does not vote")

// abstaining is the store of term and vote for a directory that EnterEpoch prepared. Raft grants no vote
// that it cannot store, and this stores none while the log is empty. A server without a log is
// never promoted, so only a candidate that remembers a former voter of this name would ask.
type abstaining struct {
	hraft.StableStore
	node *Node
}

// Set implements hraft.StableStore. Raft calls it only to record the candidate of its vote.
func (a abstaining) Set(key, value []byte) error {
	select {
	case <-a.node.started:
		if a.node.raft.LastIndex() > 0 {
			return a.StableStore.Set(key, value)
		}
	default:
	}
	return errAbstains
}
