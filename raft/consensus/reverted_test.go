package consensus

import (
	"testing"
	"time"
)

func TestRevertedVoterWaitsForASlowMember(t *testing.T) {
	t.Parallel()
	timing := Timing{Election: time.Second, Lease: time.Second}
	c, _ := quietCluster(t, 1, timing, timing)
	c.stop("n1")
	older := c.configs["n1"]
	older.Dir = copyDir(t, older.Dir)
	c.start("n1")
	put(t, c.leader(), "a", "newer")
	c.converged()
	c.stop("n1")

	slow := &c.nodes["n2"].stream.mu // a new connection waits for it
	slow.Lock()
	time.AfterFunc(2*timing.Election, slow.Unlock)
	c.configs["n1"] = older
	c.start("n1")
	if c.nodes["n1"].ahead.Load() == nil {
		t.Error("the older copy may elect itself, although a running member has newer entries")
	}
}
