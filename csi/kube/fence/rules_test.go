package fence

import (
	"errors"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/internal/block"
)

// Each row is one step for a node that has one attachment.
func TestStepRules(t *testing.T) {
	dead, marked := nodeAs("", false, kube.Unknown, ours), nodeAs(revoking, false, kube.Unknown, ours)
	back, untainted := nodeAs(outOfService, true, kube.True), nodeAs(outOfService, false, kube.True)
	nothing := func(*cluster) {}
	noList := func(c *cluster) { c.down = block.ErrUnavailable }
	noAPI := func(c *cluster) { c.api.Down(true) }
	ending := func(c *cluster) { c.attached["n1"][0].Revoking = true }
	for name, row := range map[string]struct {
		node       kube.Node
		change     func(*cluster)
		annotation string
		tainted    bool
		attached   int
		err        error
	}{
		"dead":                         {dead, nothing, revoking, false, 1, nil},
		"dead, the listing fails":      {dead, noList, "", false, 1, block.ErrUnavailable},
		"dead, the patch fails":        {dead, noAPI, "", false, 1, block.ErrUnavailable},
		"marked":                       {marked, nothing, outOfService, true, 0, nil},
		"marked, the listing fails":    {marked, noList, revoking, false, 1, block.ErrUnavailable},
		"marked, the read fails":       {marked, noAPI, revoking, false, 1, block.ErrUnavailable},
		"marked, the revocation fails": {marked, func(c *cluster) { c.refusal = block.ErrIO }, revoking, false, 1, block.ErrUnavailable},
		"marked, the patch fails":      {marked, func(c *cluster) { c.revokes = func() { noAPI(c) } }, revoking, false, 0, block.ErrUnavailable},
		"marked, then replaced":        {marked, func(c *cluster) { c.put("n1", kube.True) }, revoking, false, 1, block.ErrStale},
		"tainted by hand, no listing":  {nodeAs(revoking, true, kube.Unknown), noList, "", true, 1, nil},
		"back, still attached":         {back, nothing, outOfService, true, 1, nil},
		"back, being revoked":          {back, ending, "", false, 1, nil},
		"back, the listing fails":      {back, noList, outOfService, true, 1, block.ErrUnavailable},
		"back, the patch fails":        {back, func(c *cluster) { ending(c); noAPI(c) }, outOfService, true, 1, block.ErrUnavailable},
		"untainted by hand":            {untainted, nothing, "", false, 1, nil},
	} {
		t.Run(name, func(t *testing.T) {
			c := newCluster(t)
			c.api.Put(row.node)
			c.attach("n1")
			f, seen := c.controller(), sight{node: c.api.Node("n1")}
			row.change(c)
			if err := f.see(t.Context(), seen); !errors.Is(err, row.err) || len(c.of("n1")) != row.attached {
				t.Errorf("got %v, with the attachments %v", err, c.of("n1"))
			}
			c.want(row.annotation, row.tainted)
		})
	}
}

// One of two nodes is unreachable in two lists, a minute apart.
func TestSilenceRules(t *testing.T) {
	for transitions, want := range map[[2]string]time.Duration{{"1", "1"}: time.Minute, {"1", "2"}: 0, {}: time.Minute} {
		now, n := time.Unix(1e9, 0), nodeAs("", false, kube.Unknown)
		f := New(Config{Clock: func() time.Time { return now }})
		var got sight
		for _, at := range transitions {
			n.Status.Conditions[1].LastTransitionTime, now = at, now.Add(time.Minute)
			got = f.listen([]kube.Node{n, {}})[0]
		}
		if got.silent != want || got.widespread {
			t.Errorf("with the transition times %q: silent for %v, widespread: %t", transitions, got.silent, got.widespread)
		}
	}
}
