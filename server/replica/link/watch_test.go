package link

import (
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/stall"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// Each case watches a connection that receives nothing, for up to a minute.
func TestWatchTellsAFullPathFromADeadOne(t *testing.T) {
	const never = time.Minute
	lossy := stall.Sample{Backlog: true, WaitsForPath: true, LosesPackets: true}
	for name, c := range map[string]struct {
		socket          stall.Sample
		acked           uint64 // per tick
		answers, moves  bool   // other connections to the server
		closedAfter     time.Duration
		progressAtFirst bool // after two ticks
	}{
		"it sends a backlog":            {stall.Sample{Backlog: true}, 1000, true, false, never, true},
		"a frozen server acknowledges":  {stall.Sample{Backlog: true}, 1000, false, false, maxSilence, true},
		"a full path starves it":        {lossy, 0, true, true, maxStarved, true},
		"a full path drops its replies": {stall.Sample{}, 0, true, true, maxStarved, true},
		"its packets are too large":     {lossy, 0, true, false, maxSilence, false},
		"the server does not read":      {stall.Sample{Backlog: true}, 0, true, true, maxStarved, false},
	} {
		t.Run(name, func(t *testing.T) {
			w := &Client{peer: newPeer(), watch: watch{watching: true}}
			w.in.peer = &w.peer.reads
			var waited time.Duration
			for dead := false; !dead && waited < never; {
				if c.answers {
					w.peer.reads.Add(1)
				}
				w.peer.path.full(c.moves)
				c.socket.Acked += c.acked
				dead = w.observe(false, c.socket)
				if waited += stall.Tick; waited == 2*stall.Tick && w.overloaded() != c.progressAtFirst {
					t.Errorf("progress: %t", w.overloaded())
				}
			}
			if waited != c.closedAfter {
				t.Errorf("closed after %v, want %v", waited, c.closedAfter)
			}
			if w.broken = errSilent; w.overloaded() {
				t.Error("a closed link makes progress")
			}
		})
	}
}

func TestLeasePassesTheBacklogOfItsLink(t *testing.T) {
	c := newBundle(t).link(smallReplica(false))
	c.mu.Lock()
	c.paused = true // the link sends nothing more
	c.timer.Stop()
	c.watching = true
	c.mu.Unlock()
	c.backlogged.Store(true)
	granted := make(chan error, 1)
	go func() { granted <- c.GrantLease(t.Context(), 1) }()
	select {
	case err := <-granted:
		testkit.Check(t, err)
	case <-time.After(time.Minute):
		t.Fatal("the lease request waits behind the link's data")
	}
}
