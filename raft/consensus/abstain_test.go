package consensus

import (
	"testing"

	hraft "github.com/hashicorp/raft"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// A stale candidate must not win with the vote of a blank server that has a former voter's name.
func TestJoiningServerAbstains(t *testing.T) {
	t.Parallel()
	config := single(t, t.TempDir(), newList())
	candidate := testkit.Must(Open(config))
	defer candidate.Close()
	config.Dir, config.Node, config.Bootstrap, config.Machine = t.TempDir(), "blank", false, newList()
	testkit.Must(EnterEpoch(config.Dir, config.Node, candidate.Cluster(), block.MetadataEpoch{}))
	blank := testkit.Must(Open(config))
	defer blank.Close()

	request := &hraft.RequestVoteRequest{
		RPCHeader: hraft.RPCHeader{ProtocolVersion: hraft.ProtocolVersionMax, ID: []byte(candidate.Name()), Addr: []byte(candidate.Address())},
		Term:      5, LastLogIndex: 1, LastLogTerm: 1,
	}
	var answer hraft.RequestVoteResponse
	testkit.Check(t, candidate.trans.RequestVote("blank", hraft.ServerAddress(blank.Address()), request, &answer))
	if answer.Granted {
		t.Error("a server without a log has voted")
	}
}
