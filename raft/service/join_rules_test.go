package service

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Node n3 has the directory "old" and a drained disk, and is in Raft's configuration. The rows
// follow each other.
func TestJoinRules(t *testing.T) {
	t.Parallel()
	w, _, _ := rebuilding(t, 2)
	s, d := w.service, disk(3, 100*gib)
	old := registration("old", d)
	old.Node.RaftAddress = newMate(t).listener.Addr().String()
	testkit.Must(w.RegisterNode(t.Context(), old))
	commit := func(c *metapb.Command) { testkit.Must(s.store.propose(t.Context(), c)) }
	commit(&metapb.Command{Kind: &metapb.Command_MarkDisks{MarkDisks: &metapb.MarkDisks{Mark: metapb.MarkDisks_DRAINED, Disks: []string{d.Id}}}})

	var ctx context.Context
	var cancel context.CancelFunc
	nothing, fail, silence := func() {}, func() { cancel() }, func() { w.clock.pass(time.Minute) }
	unexpel := func() { testkit.Check(t, w.node.Admit(ctx, "n3", old.Node.RaftAddress)) }
	remove := func() {
		commit(&metapb.Command{Kind: &metapb.Command_RemoveNode{RemoveNode: &metapb.RemoveNode{Name: "n3"}}})
	}
	type state struct{ retired, member, drained bool }
	untouched, unexpelled, readmitted := state{false, true, true}, state{true, true, true}, state{true, false, true}
	for _, row := range []struct {
		name      string
		change    func()
		directory string
		readmit   bool
		err       error
		want      state
	}{
		{"the old server was just heard", nothing, "new", true, block.ErrUnavailable, untouched},
		{"the new one does not ask", silence, "new", false, nil, untouched},
		{"the directory is the same", nothing, "old", true, nil, untouched},
		{"the proposal fails", fail, "new", true, context.Canceled, untouched},
		{"the new one asks", nothing, "new", true, nil, readmitted},
		{"the directory is retired", unexpel, "old", false, block.ErrInUse, unexpelled},
		{"the expulsion is repeated", nothing, "new", false, nil, readmitted},
		{"a removed node does not ask", remove, "new", false, nil, state{drained: true}},
		{"ending its drain fails", fail, "new", true, context.Canceled, state{drained: true}},
		{"it asks", nothing, "new", true, nil, state{}},
	} {
		ctx, cancel = context.WithCancel(t.Context())
		row.change()
		in := registration(row.directory)
		in.Readmit = row.readmit
		err := s.prepareJoin(ctx, in)
		cancel()
		v := s.store.view()
		_, others := w.node.Members()
		got := state{query.AwaitsServer(v.Node("n3")), slices.Contains(others, "n3"), v.Disk(query.DiskID(d.Id)).GetDrained()}
		if got != row.want || !errors.Is(err, row.err) {
			t.Fatalf("%s: got %+v with %v, want %+v with %v", row.name, got, err, row.want, row.err)
		}
	}
}
