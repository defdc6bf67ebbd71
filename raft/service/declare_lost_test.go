package service

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// H38: only an operator can promote a stale replica, and only if no complete one is available.
func TestH38WhatMayBeDeclaredLost(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 3)
	v := w.createReplicated("v", 3)
	p := w.serve(v.Id, "n1", d...)
	p.commit(d...)
	testkit.Check(t, p.markOut(d[2], true))
	declare := func(disks ...*metapb.Disk) error {
		_, err := w.DeclareLost(t.Context(), &metapb.DeclareLostRequest{Volume: byName("v"), Version: w.volume("v").Volume.Version, Disks: ids(disks...)})
		return err
	}
	refused := func(says string, err error) {
		t.Helper()
		if !errors.Is(err, block.ErrPrecondition) || !strings.Contains(err.Error(), says) {
			t.Errorf("%v does not say %q", err, says)
		}
	}
	refused("include it in the replicas to keep", declare(d[2]))
	refused("no data is lost", declare(d[0]))
	w.clock.pass(time.Minute)
	w.beat(d[1], d[2])
	refused("include it in the replicas to keep", declare(d[2])) // the primary is gone, and another complete replica is available
	w.clock.pass(time.Minute)
	refused("is unreachable", declare(d[2]))
	w.beat(d[2])
	shown := w.volume("v")
	if c := shown.Conditions; !strings.Contains(c[len(c)-1].Problem, "no reachable in-sync replica") || !strings.Contains(c[len(c)-1].Remedy, "declare-lost "+v.Id) {
		t.Errorf("conditions %v", c)
	}
	if at := shown.Places[2]; at.Unreachable || at.LeftAt == 0 || !shown.Places[0].Unreachable || shown.Places[0].LeftAt != 0 {
		t.Errorf("places %v", shown.Places)
	}
	testkit.Check(t, declare(d[2]))
	if err := p.markOut(d[1], true); !errors.Is(err, block.ErrStale) {
		t.Errorf("the earlier primary still serves: %v", err)
	}
	if got := w.primary(v.Id); got != "n3" {
		t.Errorf("%s is to serve", got)
	}
	w.beat(d...)
	if m := w.volume("v").Replicas; m[0].State != metapb.Replica_OUT || m[1].State != metapb.Replica_OUT || m[2].State != metapb.Replica_IN {
		t.Errorf("a copy that returned counts: %v", m)
	}
}
