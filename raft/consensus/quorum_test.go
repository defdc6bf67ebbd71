package consensus

import (
	"context"
	"errors"
	"path/filepath"
	"strings"
	"testing"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestOnlyVotersConfirm(t *testing.T) {
	var f followers
	voters := []string{"a", "b", "c"}
	for _, c := range []struct {
		why, from          string
		call, term, answer uint64
		want               bool
	}{
		{"a learner", "d", 6, 2, 2, false},
		{"a call from before the read", "b", 5, 2, 2, false},
		{"a voter in a later term", "b", 7, 2, 3, false},
		{"a call of an earlier term", "b", 8, 1, 1, false},
		{"a voter", "c", 9, 2, 2, true},
	} {
		f.record(c.from, c.call, &hraft.AppendEntriesRequest{Term: c.term}, &hraft.AppendEntriesResponse{Term: c.answer, Success: true})
		if got, _ := f.confirmed("a", voters, 2, 5); got != c.want {
			t.Errorf("after the answer of %s: confirmed is %t", c.why, got)
		}
	}
}

// A follower that lost acknowledged entries counts again only when it has all committed ones.
func TestRevertedFollowerDoesNotCount(t *testing.T) {
	n := &Node{config: Config{Timing: Timing{Election: time.Minute}}, trans: new(transport), logs: new(logStore)}
	for _, c := range []struct {
		prev, entries, last uint64
		success, lags       bool
	}{{100, 0, 100, true, false}, {100, 0, 20, false, true}, {20, 64, 20, true, true}, {84, 16, 84, true, false}} {
		args := &hraft.AppendEntriesRequest{Term: 2, PrevLogEntry: c.prev, Entries: make([]*hraft.Log, c.entries), LeaderCommitIndex: 100}
		n.followers.record("b", 1, args, &hraft.AppendEntriesResponse{Term: 2, LastLog: c.last, Success: c.success, NoRetryBackoff: !c.success})
		if lag := n.lag("b", 2); strings.Contains(lag, "older copy") != c.lags {
			t.Errorf("after %+v: %q", c, lag)
		}
	}
}

func waitUntil(t testing.TB, what string, ok func() bool) {
	t.Helper()
	for deadline := time.Now().Add(time.Minute); !ok(); time.Sleep(5 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("timed out: " + what)
		}
	}
}

// A deposed leader truncates its uncommitted tail, and then fails to append. Raft still believes in
// the tail, and must be able to replace it later.
func TestFailedAppendAfterTruncation(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	if _, err := c.do(t.Context(), "a 1"); err != nil {
		t.Fatal(err)
	}
	old := c.leader()
	release, stored := make(chan struct{}), false
	old.logs.before.Store(func() error {
		if <-release; stored {
			return errors.New("input/output error")
		}
		stored = true
		return nil
	})
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	_, _, _ = old.Apply(ctx, []byte("lost ?")) // its outcome is unknown
	next := c.leader(old)
	close(release)
	waitUntil(t, "the leader reports the follower", func() bool {
		next = c.leader(old)
		return old.logs.hasGap() && strings.Contains(next.Standing(old.Name()).Lag, "fails to append")
	})
	if problem := old.Standing(old.Name()).Problem; !strings.Contains(problem, "--data fails") {
		t.Errorf("its own report: %q", problem)
	}
	old.logs.before.Store(func() error { return nil })
	if _, err := c.do(t.Context(), "a 2"); err != nil {
		t.Fatal(err)
	}
	if got := c.converged(); got["a"] != "2" || got["lost"] != "" {
		t.Errorf("%v", got)
	}
}

// A log that cannot be reopened after a failed write stays readable, and recovers later.
func TestFailedReopenKeepsTheLog(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "log")
	s, err := openLog(dir, 64<<10, testLog(t))
	testkit.Check(t, err)
	defer func() { _ = s.close() }()
	testkit.Check(t, s.StoreLogs(entries(1, 3)))
	s.broken, s.next, s.dir = true, 4, filepath.Join(dir, "missing")
	if err := s.StoreLogs(entries(4, 4)); err == nil {
		t.Fatal("the log was reopened in a missing directory")
	}
	if err := s.GetLog(3, new(hraft.Log)); err != nil {
		t.Errorf("reading meanwhile: %v", err)
	}
	s.dir = dir
	if err := s.StoreLogs(entries(4, 4)); err != nil {
		t.Error(err)
	}
}

func TestLeavingServersGiveUpTheirVotes(t *testing.T) {
	for _, c := range []struct{ servers, leaving, want, way, leader string }{
		{"A1*", "a", "a", "", ""},
		{"A1 B2* C3x", "a", "a b c", "", ""}, // an outage during a drain leaves three voters
		{"A1* b2", "a", "b", "+b", "b"},
		{"A1 B2*", "a", "b", "-a", ""},
		{"A1* b2x", "a", "a", "", ""},
		{"A1* b2", "a b", "a", "", ""},
		{"A1* B2 C3", "a", "a b c", "", ""},
		{"A1* b2 c3", "c", "a b c", "+b +c", ""},
		{"A1* B2 C3 d3", "c", "a b d", "+d -c", ""},
		{"A1* B2 C3 d1", "a", "b c d", "+d", "b"},
		{"A1* B2 C3 d1", "c", "a b c", "", ""},
		{"A1* B2 C3x", "c", "a b c", "", ""},
	} {
		list := electors(c.servers)
		for i := range list {
			list[i].Leaving = strings.Contains(c.leaving, list[i].Name)
		}
		to, steps := electorate(list, len(list)), way(list, len(list))
		for s := range strings.FieldsSeq(steps) {
			list = apply(list, step{s[1:], s[0] == '+'})
		}
		if got, leader := strings.Join(to, " "), nextLeader(list, to); got != c.want || steps != c.way || leader != c.leader {
			t.Errorf("%s, %s leaving: voters %q by %q, next leader %q", c.servers, c.leaving, got, steps, leader)
		}
	}
}
