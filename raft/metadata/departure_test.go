package metadata_test

import (
	"errors"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/statetest"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func departureCommand(d *metapb.Departure) *metapb.Command {
	return &metapb.Command{Level: metadata.Level, Kind: &metapb.Command_SetDeparture{SetDeparture: &metapb.SetDepartureRequest{Node: "n1", Departure: d}}}
}

func TestRestartEndsADeparture(t *testing.T) {
	for _, c := range []struct{ before, after *metapb.Departure }{
		{&metapb.Departure{Stage: metapb.Departure_STOPPING}, nil},
		{&metapb.Departure{Stage: metapb.Departure_LEAVING, Kubernetes: true}, &metapb.Departure{Kubernetes: true}},
		{&metapb.Departure{Stage: metapb.Departure_GONE, Kubernetes: true}, nil},
	} {
		s := statetest.New(t)
		s.AddNode("n1")
		registration := s.View().Node("n1")
		s.Commit(departureCommand(c.before))
		s.Commit(&metapb.Command{Kind: &metapb.Command_PutNode{PutNode: &metapb.PutNode{Node: registration}}})
		if got := s.View().Node("n1").GetDeparture(); !proto.Equal(got, c.before) {
			t.Errorf("a repeated registration changed {%v} to {%v}", c.before, got)
		}
		if err := s.View().Try(departureCommand(nil)).Err; errors.Is(err, block.ErrPrecondition) != c.before.Kubernetes {
			t.Errorf("an operator withdraws {%v}: %v", c.before, err)
		}
		s.AddNode("n1")
		if got := s.View().Node("n1").GetDeparture(); !proto.Equal(got, c.after) {
			t.Errorf("a restart changed {%v} to {%v}, want {%v}", c.before, got, c.after)
		}
	}
}

func TestPermitsOutlastAMaintenanceThatTheyDoNotNeed(t *testing.T) {
	for _, d := range []*metapb.Departure{{Stage: metapb.Departure_STOPPING}, {Stage: metapb.Departure_STOPPING, Returns: true, Kubernetes: true}} {
		s := statetest.New(t)
		s.AddNode("n1")
		s.Commit(departureCommand(d))
		permit := &metapb.PermitStop{Node: "n1", Process: s.View().Node("n1").Process, Departure: d}
		for _, until := range []int64{1 << 62, 0} { // the second permit repeats the first
			s.Commit(&metapb.Command{Kind: &metapb.Command_PermitStop{PermitStop: permit}})
			s.Commit(&metapb.Command{Kind: &metapb.Command_SetMaintenance{SetMaintenance: &metapb.SetMaintenance{Node: "n1", Until: until}}})
		}
		if got := s.View().Node("n1").GetDeparture(); !got.GetPermitted() {
			t.Errorf("{%v} has become {%v}", d, got)
		}
	}
}

func TestPermits(t *testing.T) {
	stopping := &metapb.Departure{Stage: metapb.Departure_STOPPING}
	returning := &metapb.Departure{Stage: metapb.Departure_STOPPING, Returns: true}
	permit := func(s *statetest.State, node string, counted ...string) *metapb.Command {
		n := s.View().Node(node)
		c := &metapb.PermitStop{Node: node, Process: n.GetProcess(), Departure: n.GetDeparture(), Counted: counted}
		return &metapb.Command{Level: metadata.Level, Kind: &metapb.Command_PermitStop{PermitStop: c}}
	}
	maintain := func(s *statetest.State, node string, until int64) {
		s.Commit(&metapb.Command{Kind: &metapb.Command_SetMaintenance{SetMaintenance: &metapb.SetMaintenance{Node: node, Until: until}}})
	}
	permitOther := func(s *statetest.State) {
		c := departureCommand(stopping)
		c.GetSetDeparture().Node = "n2"
		s.Commit(c)
		s.Commit(permit(s, "n2", "n1"))
	}
	// Each change comes once between a check and its record, and once after the record.
	for name, c := range map[string]struct {
		change         func(*statetest.State)
		records, keeps bool
	}{
		"nothing":                {func(*statetest.State) {}, true, true},
		"the same announcement":  {func(s *statetest.State) { s.Commit(departureCommand(returning)) }, true, true},
		"another announcement":   {func(s *statetest.State) { s.Commit(departureCommand(stopping)) }, false, false},
		"a restart":              {func(s *statetest.State) { s.AddNode("n1"); s.Commit(departureCommand(returning)) }, false, false},
		"another permit":         {permitOther, false, true},
		"the maintenance ends":   {func(s *statetest.State) { maintain(s, "n1", 0) }, false, false},
		"the cluster's goes on":  {func(s *statetest.State) { maintain(s, "", 1<<62); maintain(s, "n1", 0) }, true, true},
		"another node's changes": {func(s *statetest.State) { maintain(s, "n2", 1<<62) }, true, true},
		"a withdrawal": {func(s *statetest.State) {
			c := permit(s, "n1")
			c.GetPermitStop().Withdraw = true
			s.Commit(c)
		}, true, false},
	} {
		for _, recorded := range []bool{false, true} {
			s := statetest.New(t)
			s.AddNode("n1")
			s.AddNode("n2")
			maintain(s, "n1", 1<<62)
			s.Commit(departureCommand(returning))
			record := permit(s, "n1")
			if recorded {
				s.Commit(record)
			}
			c.change(s)
			if got := s.View().Node("n1").GetDeparture().GetPermitted(); recorded && got != c.keeps {
				t.Errorf("after %s, the permit exists: %t", name, got)
			}
			if err := s.View().Try(record).Err; !recorded && (c.records && err != nil || !c.records && !errors.Is(err, block.ErrStale)) {
				t.Errorf("after %s, recording the permit returns %v", name, err)
			}
		}
	}
	s := statetest.New(t)
	s.AddNode("n1")
	for c, want := range map[*metapb.Command]error{
		permit(s, "n1"): block.ErrPrecondition,
		permit(s, "n9"): block.ErrNotFound,
		departureCommand(&metapb.Departure{Stage: metapb.Departure_STOPPING, Permitted: true}):            block.ErrInvalid,
		departureCommand(&metapb.Departure{Stage: metapb.Departure_LEAVING, Returns: true}):               block.ErrInvalid,
		departureCommand(&metapb.Departure{Stage: metapb.Departure_STOPPING, Absence: 1}):                 block.ErrInvalid,
		departureCommand(&metapb.Departure{Stage: metapb.Departure_STOPPING, Returns: true, Absence: -1}): block.ErrInvalid,
	} {
		if err := s.View().Try(c).Err; !errors.Is(err, want) {
			t.Errorf("{%v} returns %v, want %v", c, err, want)
		}
	}
}
