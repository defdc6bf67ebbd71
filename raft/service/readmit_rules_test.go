package service

import (
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Node n3 sends no heartbeats. The rows follow each other.
func TestReadmissionRules(t *testing.T) {
	t.Parallel()
	w, _, servers, _ := mates(t, 3)
	ctx, s := t.Context(), w.service
	old := registration("old", disk(3, 100*gib))
	old.Node.Process, old.Node.MetadataAddress = proc, servers[2].listener.Addr().String()
	testkit.Must(w.RegisterNode(ctx, old))
	w.clock.pass(time.Minute)
	earlier := proto.CloneOf(s.store.view().Node("n3"))
	earlier.Process = "earlier"
	for _, row := range []struct {
		name    string
		call    func() error
		err     error
		retired bool
	}{
		{"the directory is the same", func() error { return s.readmitFor(ctx, "n3", "old") }, nil, false},
		{"the server answers a probe", func() error { return s.readmitFor(ctx, "n3", "new") }, block.ErrInUse, false},
		{"it has restarted meanwhile", func() error { servers[2].server.Stop(); return s.readmit(ctx, earlier) }, block.ErrUnavailable, false},
		{"it is silent", func() error { return s.readmitFor(ctx, "n3", "new") }, nil, true},
		{"the directory is retired", func() error { return s.readmitFor(ctx, "n3", "old") }, block.ErrInUse, true},
		{"a repetition proposes nothing", func() error {
			n := proto.CloneOf(s.store.view().Node("n3"))
			n.Process = "successor"
			return s.readmit(ctx, n)
		}, nil, true},
	} {
		if wantError(t, row.call(), row.err); query.AwaitsServer(s.store.view().Node("n3")) != row.retired {
			t.Fatalf("%s: the node is %v", row.name, s.store.view().Node("n3"))
		}
	}
}

func TestReadmissionOfARaftMember(t *testing.T) {
	t.Parallel()
	n1, n2 := startPeer(t, "n1", "r1", t.TempDir(), true), startPeer(t, "n2", "r2", t.TempDir(), false)
	n1.enter(t, n1)
	n2.enter(t, n1)
	s, n := n1.service, &metapb.Node{Name: "n2"} // without an address to probe
	var err error
	testkit.Eventually(t, time.Minute, "n2 answers only Raft", func() bool {
		heard, answered := s.leader.Nodes.HeardRecently("n2"), n1.node.LastAnswer("n2")
		err = s.mayRetire(t.Context(), n)
		return !heard && time.Since(answered) < raftSilence
	})
	wantError(t, err, block.ErrUnavailable, "silent for")

	n.Name, n.Readmission = "n1", &metapb.Readmission{Stage: metapb.Readmission_AWAITS_SERVER}
	if s.readmit(t.Context(), n) == nil {
		t.Error("the readmission succeeds although Raft cannot expel the only voter")
	}
}
