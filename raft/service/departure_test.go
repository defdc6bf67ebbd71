package service

import (
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// n2 and n3 have the two replicas of a volume.
func TestPermitStopRules(t *testing.T) {
	c := newRemovalCase(t, 2, departing("n2", metapb.Departure_STOPPING), departing("n3", metapb.Departure_STOPPING))
	var granted atomic.Int32
	var calls sync.WaitGroup
	for _, node := range []string{"n2", "n3"} {
		calls.Go(func() {
			if r, err := c.PermitStop(t.Context(), &metapb.PermitStopRequest{Node: node}); err != nil {
				t.Error(err)
			} else if r.Obstacle == "" {
				granted.Add(1)
			}
		})
	}
	calls.Wait()
	if granted.Load() != 1 {
		t.Fatalf("%d of two concurrent calls got a permit", granted.Load())
	}
	for i, step := range []struct {
		node     string
		withdraw bool
		awaits   string
	}{
		{"n2", true, ""}, {"n3", true, ""},
		{"n3", false, ""}, {"n3", false, ""}, {"n2", false, "n3"},
		{"n2", true, ""}, {"n2", false, "n3"},
		{"n3", true, ""}, {"n2", false, ""}, {"n3", false, "n2"},
	} {
		r := testkit.Must(c.PermitStop(t.Context(), &metapb.PermitStopRequest{Node: step.node, Withdraw: step.withdraw}))
		if r.Awaits != step.awaits || (r.Obstacle == "") != (step.awaits == "") {
			t.Fatalf("step %d, %+v: the answer is {%v}", i, step, r)
		}
	}
	c.restart()
	c.status() // waits for the election
	c.beat(c.disks...)
	if r := testkit.Must(c.service.CheckStop(t.Context(), &metapb.CheckStopRequest{Node: "n3"})); r.Awaits != "n2" {
		t.Errorf("a new leader answers {%v}", r)
	}
}

// The caller knows that n3, which has the other replica, has stopped. The leader does not know yet.
func TestPermitStopRulesCountStoppedNodes(t *testing.T) {
	c := newRemovalCase(t, 2, departing("n2", metapb.Departure_STOPPING))
	in := &metapb.PermitStopRequest{Node: "n2", Stopped: []string{"n3"}}
	if r := testkit.Must(c.PermitStop(t.Context(), in)); !strings.Contains(r.Obstacle, "last usable replica") {
		t.Errorf("beside a stopped node, the answer is {%v}", r)
	}
	in.Stopped = nil
	if r := testkit.Must(c.PermitStop(t.Context(), in)); r.Obstacle != "" {
		t.Errorf("beside a running node, the answer is {%v}", r)
	}
}

// n3 has the only replica, which a stop with a return may take away.
func TestPermitStopRulesForAReturn(t *testing.T) {
	c := newRemovalCase(t, 1)
	for _, returns := range []bool{false, true} {
		departure := &metapb.Departure{Stage: metapb.Departure_STOPPING, Returns: returns}
		testkit.Must(c.SetDeparture(t.Context(), &metapb.SetDepartureRequest{Node: "n3", Departure: departure}))
		checked := testkit.Must(c.CheckStop(t.Context(), &metapb.CheckStopRequest{Node: "n3", Returns: returns}))
		permit := testkit.Must(c.PermitStop(t.Context(), &metapb.PermitStopRequest{Node: "n3", Returns: returns}))
		if (checked.Obstacle == "") != returns || (permit.Obstacle == "") != returns {
			t.Errorf("returns: %t; the check answers {%v}, and the permit {%v}", returns, checked, permit)
		}
		if c.service.store.view().Node("n3").Departure.Permitted != returns {
			t.Errorf("returns: %t; the record of the permit contradicts the answer", returns)
		}
		if r, err := c.PermitStop(t.Context(), &metapb.PermitStopRequest{Node: "n3", Returns: !returns}); !errors.Is(err, block.ErrPrecondition) {
			t.Errorf("returns: %t; the other kind of stop gets {%v}, %v", returns, r, err)
		}
	}
}

func TestPermitStopRulesForUnexpectedNodes(t *testing.T) {
	c := newRemovalCase(t, 0)
	for node, want := range map[string]string{"n9": "not found", "n3": "is not about to stop"} {
		r, err := c.PermitStop(t.Context(), &metapb.PermitStopRequest{Node: node, Returns: true})
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s gets {%v}, %v", node, r, err)
		}
	}
}

// No volume needs n2 or n3. The second permit must name the first, or the state machine finds it stale.
func TestPermitStopRulesForIndependentNodes(t *testing.T) {
	c := newRemovalCase(t, 0, departing("n2", metapb.Departure_STOPPING), departing("n3", metapb.Departure_STOPPING))
	for _, node := range []string{"n2", "n3"} {
		if r, err := c.service.permitStop(t.Context(), &metapb.PermitStopRequest{Node: node}); err != nil || r.Obstacle != "" {
			t.Errorf("%s gets {%v}, %v", node, r, err)
		}
	}
}

// A maintenance has replaced the departure for which `gabion node vacate` waits.
func TestPermitIsOnlyForTheAnnouncedStop(t *testing.T) {
	c := newRemovalCase(t, 2, departing("n2", metapb.Departure_STOPPING))
	testkit.Must(c.SetDeparture(t.Context(), &metapb.SetDepartureRequest{Node: "n2", Departure: &metapb.Departure{Stage: metapb.Departure_STOPPING, Returns: true}}))
	if r, err := c.PermitStop(t.Context(), &metapb.PermitStopRequest{Node: "n2"}); !errors.Is(err, block.ErrPrecondition) {
		t.Errorf("a stop without a return gets {%v}, %v", r, err)
	}
	if r := testkit.Must(c.PermitStop(t.Context(), &metapb.PermitStopRequest{Node: "n2", Returns: true})); r.Obstacle != "" {
		t.Errorf("the announced stop gets {%v}", r)
	}
}

func TestRebootPostponesTheRebuild(t *testing.T) {
	t.Parallel()
	w, d, look := rebuilding(t, 5)
	reboot := &metapb.Departure{Stage: metapb.Departure_STOPPING, Kubernetes: true, Returns: true, Absence: int64(5 * time.Minute)}
	testkit.Must(w.SetDeparture(t.Context(), &metapb.SetDepartureRequest{Node: "n3", Departure: reboot}))
	for _, lost := range []bool{false, true} {
		for range 30 {
			w.clock.pass(6 * time.Second)
			w.beat(d[0], d[1], d[4])
			look()
		}
		if w.lost(d[2]) != lost || !w.lost(d[3]) {
			t.Fatalf("lost: n3 %t, n4 %t", w.lost(d[2]), w.lost(d[3]))
		}
	}
}
