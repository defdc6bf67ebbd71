package fence

import (
	"testing"
	"time"

	"github.com/gabion-storage/gabion/csi/kube"
)

// Neither a slow list nor one that times out stops fencing for long.
func TestPauseIsBounded(t *testing.T) {
	for _, tc := range []struct {
		took, want time.Duration
		fails      bool
	}{
		{took: time.Millisecond, want: 2 * time.Second},
		{took: 300 * time.Millisecond, want: 6 * time.Second},
		{took: 9 * time.Second, want: 10 * time.Second},
		{took: 10 * time.Second, fails: true, want: 2 * time.Second},
	} {
		c := newCluster(t)
		c.api.Down(tc.fails)
		f := c.controller()
		f.Clock = func() time.Time { c.now = c.now.Add(tc.took); return c.now }
		if got := f.poll(t.Context()); got != tc.want {
			t.Errorf("%+v: the pause is %v", tc, got)
		}
	}
}

// Failed lists suspend the grace period of 15 s, and only an outage restarts it. In each schedule
// "." is a list that succeeds and "x" one that times out; the node is marked by the last list.
func TestGraceAcrossFailedLists(t *testing.T) {
	for name, schedule := range map[string]string{
		"no failure":       ".........",
		"one timeout":      ".....x....",
		"two timeouts":     ".....xx....",
		"every other list": ".x.x.x.x.x.x.x.x.",
		"an outage":        ".....xxxx.........",
	} {
		t.Run(name, func(t *testing.T) {
			c := newCluster(t)
			c.put("n1", kube.Unknown, ours)
			f := c.controller()
			for _, list := range schedule {
				c.want("", false)
				c.api.Down(list == 'x')
				wait := f.poll(t.Context())
				if list == 'x' {
					wait += 10 * time.Second
				}
				c.now = c.now.Add(wait)
			}
			c.want(revoking, false)
		})
	}
}
