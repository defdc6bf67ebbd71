package storagenode

import (
	"errors"
	"net"
	"testing"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestRecoveryIsRefusedWhileAQuorumExists(t *testing.T) {
	type answers = []*metapb.GetEpochResponse
	three, five := []string{"n1", "n2", "n3"}, []string{"n1", "n2", "n3", "n4", "n5"}
	for _, c := range []struct {
		name              string
		voters            []string
		answers           answers
		survivor, refused bool
	}{
		{"nobody answers", three, nil, true, false},
		{"the only voter", []string{"n1"}, nil, true, false},
		{"a leader", three, answers{{Node: "n9", HasLeader: true}}, false, true},
		{"a leader of a later epoch", three, answers{{Node: "n2", Number: 1, HasLeader: true}}, true, true},
		{"another survivor of three", three, answers{{Node: "n2"}}, true, true},
		{"one voter and a backup", three, answers{{Node: "n2"}}, false, false},
		{"two voters in an election", three, answers{{Node: "n2"}, {Node: "n3"}}, false, true},
		{"one of five answers twice", five, answers{{Node: "n2"}, {Node: "n2"}}, true, false},
		{"a learner", three, answers{{Node: "n4"}}, true, false},
		{"a voter of another epoch", three, answers{{Node: "n2", Number: 1}}, true, false},
	} {
		var got []epochAnswer
		for _, a := range c.answers {
			got = append(got, epochAnswer{GetEpochResponse: a})
		}
		err := checkNoQuorum(source{Stored: consensus.Stored{Node: "n1", Voters: c.voters}}, got, c.survivor)
		if errors.Is(err, block.ErrInUse) != c.refused {
			t.Errorf("%s: %v; want a refusal: %v", c.name, err, c.refused)
		}
	}
}

func TestRecoveryIsRefusedBesideAnEarlierRelease(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	testkit.Check(t, err)
	earlier := grpc.NewServer() // it does not know GetEpoch
	go earlier.Serve(l)
	defer earlier.Stop()
	answers := askEpochs(t.Context(), block.ClusterID{}, []string{l.Addr().String()}, false)
	if err := checkNoQuorum(source{}, answers, true); !errors.Is(err, block.ErrInUse) {
		t.Errorf("got %v, want a refusal", err)
	}
}
