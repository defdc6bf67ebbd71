package consensus

import (
	"errors"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func acknowledgedVoters(n *Node) string {
	voters, _ := n.AcknowledgedMembers()
	return strings.Join(voters, " ")
}

// In each case, the change commits while n3 cannot store it.
func TestRolesAreAcknowledgedByAllVoters(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		promoted      []string
		before, after string
	}{
		"the first promotions":       {[]string{"n2", "n3"}, "n1", "n1 n2 n3"},
		"its own promotion":          {[]string{"n3"}, "n1 n2", "n1 n2 n3"},
		"another server's promotion": {[]string{"n4"}, "n1 n2 n3", "n1 n2 n3 n4"},
		"the demotion of n4":         {nil, "n1 n2 n3 n4", "n1 n2 n3"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c, leader := quietCluster(t, len(strings.Fields(test.before)), timeless, timeless, timeless, timeless)
			release := sync.OnceFunc(hang(c.nodes["n3"]))
			defer release()
			for _, name := range test.promoted {
				promoteNow(t, leader, c.nodes[name])
			}
			if test.promoted == nil {
				testkit.Check(t, piloted{leader.raft, leader}.DemoteVoter("n4", 0, 0).Error())
			}
			if got := acknowledgedVoters(leader); got != test.before {
				t.Errorf("the voters are %q before n3 has stored the change, want %q", got, test.before)
			}
			release()
			waitUntil(t, "the voters are "+test.after, func() bool { return acknowledgedVoters(leader) == test.after })
		})
	}
}

// promoteNow prompts the heartbeat that a promotion waits for; a timeless leader sends none.
func promoteNow(t *testing.T, leader, member *Node) {
	t.Helper()
	done := make(chan error, 1)
	go func() { done <- leader.AddVoter(t.Context(), member.Name(), member.Address()) }()
	waitUntil(t, member.Name()+" is promoted", func() bool {
		prompt(t, leader)
		return len(done) > 0
	})
	testkit.Check(t, <-done)
}

func TestLaggingVoterDelaysNoRole(t *testing.T) {
	t.Parallel()
	c, leader := quietCluster(t, 3, timeless, timeless, timeless, timeless)
	defer hang(c.nodes["n3"])()
	promoteNow(t, leader, c.nodes["n4"])
	waitUntil(t, "n4 is a voter", func() bool {
		leader.followers.backdate("n3")
		return acknowledgedVoters(leader) == "n1 n2 n3 n4"
	})
}

// backdate makes it long ago that the term began, and that a follower had the committed entries.
func (f *followers) backdate(name string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	p := f.by[name]
	f.began, p.current = time.Time{}, time.Time{}
	f.by[name] = p
}

// The server fails after the survey that found it healthy.
func TestSilentServerDoesNotEnlargeTheQuorum(t *testing.T) {
	t.Parallel()
	timing := Timing{Election: 100 * time.Millisecond}
	c, leader := quietCluster(t, 1, timing, timing)
	c.stop("n2")
	if err := leader.AddVoter(t.Context(), "n2", c.configs["n2"].Listen); !errors.Is(err, block.ErrUnavailable) {
		t.Fatalf("the promotion returned %v", err)
	}
	put(t, leader, "a", "1")
}
