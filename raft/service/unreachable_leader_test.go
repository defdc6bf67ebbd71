package service

import (
	"testing"
	"time"
)

func TestLeaderNoticesThatNoHeartbeatArrives(t *testing.T) {
	now := time.Unix(1e9, 0)
	heard := func(ago int) life { return life{seen: now.Add(-time.Duration(ago) * time.Second), heard: true} }
	never := func(term int) life { return life{seen: now.Add(-time.Duration(term) * time.Second)} }
	for name, tc := range map[string]struct {
		lives map[string]life
		want  bool
	}{
		"it is alone":              {map[string]life{"leader": heard(60)}, false},
		"one node reaches it":      {map[string]life{"leader": heard(0), "a": heard(5), "b": heard(60)}, false},
		"it hears only itself":     {map[string]life{"leader": heard(0), "a": heard(6), "b": never(7)}, true},
		"the others may yet start": {map[string]life{"leader": heard(0), "a": never(19), "b": never(19)}, false},
		"none has ever reached it": {map[string]life{"leader": heard(0), "a": never(20), "b": never(20)}, true},
	} {
		n := newNodes(10*time.Second, func() time.Time { return now })
		n.term, n.lives = 1, tc.lives
		if got := n.allSilent(1, "leader"); got != tc.want {
			t.Errorf("%s: got %v", name, got)
		}
		if n.allSilent(2, "leader") {
			t.Errorf("%s: the observations of an earlier term count", name)
		}
	}
}
