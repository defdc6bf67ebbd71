package cluster_test

import (
	"bytes"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// Two consumers write one volume through different servers.
func TestSharedVolume(t *testing.T) {
	t.Parallel()
	r := startWithVolume(t, "64MiB", rig.Spec{})
	n1, n2, n3 := r.Servers[0], r.Servers[1], r.Servers[2]
	cli(t, n1, "detach", "v")
	attach := func(node string) cluster.URIs {
		u, err := n1.Attach(t.Context(), "v", "--shared", "--node", node)
		testkit.Check(t, err)
		return u
	}
	sourceURIs, targetURIs := attach("source"), attach("target")
	testkit.Check(t, connect(t, n1, sourceURIs).write(0, page(0)))
	r.whole(t)
	cli(t, n1, "volume", "move", "v", "--to", "n1")
	source, target := connect(t, n2, sourceURIs), connect(t, n3, targetURIs)

	var round byte
	takeTurns := func(t *testing.T) {
		got := make([]byte, 4096)
		for range 20 {
			for _, pair := range [][2]*raw{{source, target}, {target, source}} {
				round++
				testkit.Check(t, pair[0].write(0, page(round)))
				testkit.Check(t, pair[1].read(0, got))
				if !bytes.Equal(got, page(round)) {
					t.Fatalf("write %d was acknowledged, and the other consumer reads %d", round, got[0])
				}
			}
		}
	}
	inOrder(t, []step{
		{"each reads the other's writes", takeTurns},
		{"both outlive the primary", func(t *testing.T) {
			r.survivesAny(t)
			testkit.Check(t, target.flush())
			n1.Kill()
			takeTurns(t)
			settled := show(t, n2, "v").Primary.Generation
			takeTurns(t)
			if now := show(t, n2, "v").Primary.Generation; now != settled {
				t.Errorf("the generation rose from %d to %d without a failure", settled, now)
			}
		}},
		{"both see a new size", func(t *testing.T) {
			cli(t, n2, "volume", "resize", "v", "--size", "128MiB")
			testkit.Check(t, connect(t, n2, sourceURIs).write(100*mib, page(7)))
			got := make([]byte, 4096)
			if err := connect(t, n3, targetURIs).read(100*mib, got); err != nil || !bytes.Equal(got, page(7)) {
				t.Errorf("the new range reads %d: %v", got[0], err)
			}
		}},
		{"a detach fences one", func(t *testing.T) {
			cli(t, n2, "detach", "v", "--node", "source")
			if err := source.write(0, page(round+1)); err == nil {
				t.Error("the detached consumer writes")
			}
			if c, err := openTCP(n3, sourceURIs); err == nil {
				c.Close()
				t.Error("the detached consumer connects")
			}
			got := make([]byte, 4096)
			if err := target.read(0, got); err != nil || !bytes.Equal(got, page(round)) {
				t.Errorf("the other consumer's connection reads %d, want %d: %v", got[0], round, err)
			}
			testkit.Check(t, target.write(0, page(0)))
		}},
	})
}
