package liveness

import (
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/raft/internal/statetest"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// outageRig runs a recorder in step with a clock.
type outageRig struct {
	t        *testing.T
	now      time.Time
	state    *statetest.State
	recorder *OutageRecorder
	term     uint64
	messages []string
}

// newOutageRig has the leader n1 and the node n2.
func newOutageRig(t *testing.T) *outageRig {
	r := &outageRig{t: t, now: time.Unix(1e9, 0), state: statetest.New(t)}
	r.state.AddNode("n1")
	r.state.AddNode("n2")
	r.recorder = &OutageRecorder{Nodes: NewTracker("n1", 10*time.Second, func() time.Time { return r.now })}
	r.elect()
	r.run(time.Second, "n2")
	return r
}

func (r *outageRig) elect() {
	r.term++
	r.recorder.Nodes.BeginTerm(r.state.View(), r.term)
}

// run lets time pass, in which these nodes send heartbeats.
func (r *outageRig) run(d time.Duration, alive ...string) {
	for range d / time.Second {
		r.now = r.now.Add(time.Second)
		for _, node := range alive {
			r.recorder.Nodes.Heard(r.state.View(), node, nil)
		}
		for _, c := range r.recorder.Changes(r.state.View(), r.term) {
			result := r.state.Apply(r.state.View().Index()+1,
				&metapb.Command{Level: metadata.Level, Time: r.now.UnixNano(), Kind: &metapb.Command_RecordOutage{RecordOutage: c}})
			if len(result.Events) != 1 {
				r.t.Fatalf("%v was needless: %v", c, result.Err)
			}
			r.messages = append(r.messages, result.Events[0].Message)
		}
	}
}

func (r *outageRig) expect(when string, messages ...string) {
	r.t.Helper()
	if !slices.Equal(r.messages, messages) {
		r.t.Errorf("%s: %q, want %q", when, r.messages, messages)
	}
	r.messages = nil
}

func TestOutageOutlastsTheLeader(t *testing.T) {
	r := newOutageRig(t)
	r.run(20 * time.Second)
	r.expect("silence", `node "n2" is down: no answer for 10s`)
	r.elect()
	r.run(20 * time.Second)
	r.expect("a new leader")
	r.run(5*time.Second, "n2")
	r.expect("a heartbeat", `node "n2" is up again after 41s`)
}

func TestOutageThatBeganBeforeTheElection(t *testing.T) {
	r := newOutageRig(t)
	r.elect()
	r.run(9 * time.Second)
	r.expect("the grace period")
	r.run(10 * time.Second)
	r.run(time.Second, "n2")
	r.expect("afterwards", `node "n2" is down: no answer for at least 10s`, `node "n2" is up again after at least 20s`)
}

func TestStalledLeaderReportsNoOutage(t *testing.T) {
	r := newOutageRig(t)
	r.now = r.now.Add(time.Minute)
	r.run(2 * time.Second)
	r.run(time.Minute, "n2")
	r.expect("a node that was up all the time")
	r.now = r.now.Add(time.Minute)
	r.run(10 * time.Second)
	r.expect("a node that is down", `node "n2" is down: no answer for 1m6s`)
}

func TestFlappingNodeIsOneOutage(t *testing.T) {
	r := newOutageRig(t)
	for range 50 {
		r.recorder.Nodes.ProbeFailed("n2", r.now)
		r.run(time.Second)
		r.run(time.Second, "n2")
	}
	const down, up = `node "n2" is down: no answer for 1s`, `node "n2" is up again after 2s`
	r.expect("flapping", append(slices.Repeat([]string{down, up}, promptReturns), down)...)
	r.run(steadyAfter, "n2")
	r.expect("steady", `node "n2" is up again after 1m30s; brief returns in between: 44`)
}
