package stops_test

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/wait"
)

var (
	seed   = flag.Uint64("seed", 0, "of the steps; 0: a new one")
	rounds = flag.Int("rounds", 2, "of concurrent steps in each cluster")
)

// badValues keep a server from starting.
var badValues = []string{"image.tag=missing", "server.extraArgs={--no-such-flag}", "server.nodeSelector.no-such=label"}

// Each round overlaps a drain, a change of the release, and more steps. Then it undoes what would
// justify a wait, and everything must end by itself.
func TestRandomSteps(t *testing.T) {
	t.Parallel()
	seed := *seed
	if seed == 0 {
		seed = rand.Uint64N(1e9) + 1
	}
	t.Logf("repeat with: make stops SEED=%d STOPS=%d", seed, *rounds)
	for nodes := 1; nodes <= 3; nodes++ {
		t.Run(fmt.Sprint(nodes), func(t *testing.T) {
			t.Parallel()
			c := newCluster(t, nodes, current)
			r := &run{cluster: c, random: rand.New(rand.NewPCG(seed, uint64(nodes))), revision: 1, good: 1}
			for i := 0; i < *rounds && !t.Failed(); i++ {
				r.round()
			}
			c.finish()
		})
	}
}

// run has the state of the steps. Each method draws its choices, and returns the step.
type run struct {
	*cluster
	random *rand.Rand

	revision, good int // of the release: the newest, and the newest that works
}

func (r *run) round() {
	steps := []func(){r.drainStep(), r.releaseStep()}
	for _, more := range []func() func(){r.drainStep, r.unlabelStep, r.controllerStep} {
		if r.random.IntN(2) == 0 {
			steps = append(steps, more())
		}
	}
	var running sync.WaitGroup
	for _, step := range steps {
		delay := r.delay(20 * time.Second)
		running.Go(func() {
			wait.Sleep(r.Context(), delay)
			step()
		})
	}
	running.Wait()

	r.must(r.kubectl(append([]string{"uncordon"}, r.nodes...)...))
	r.must(r.kubectl("label", "nodes", "--all", "--overwrite", storageLabel+"=true"))
	if r.good != r.revision {
		r.rollBack(r.good, "--wait")
		r.expectRolledOut()
	}
	r.awaitRollout()
	for _, node := range r.nodes {
		r.until(func() error { _, err := r.gabion("maintenance", "end", node); return err })
	}
	r.awaitHealth()
}

func (r *run) delay(most time.Duration) time.Duration {
	return time.Duration(r.random.Int64N(int64(most)))
}

func (r *run) node() string { return r.nodes[r.random.IntN(len(r.nodes))] }

func (r *run) expect(_ string, err error) {
	if err != nil {
		r.Error(err)
	}
}

func (r *run) drainStep() func() {
	node, returns := r.node(), r.random.IntN(2) == 0
	return func() {
		if returns { // this fails while another step has stopped the only voter
			_, err := r.gabion("maintenance", "start", node)
			r.note("maintenance start %s: %v", node, err)
		}
		_, err := r.drain(node, 40*time.Second)
		r.note("the drain of %s has ended: %t", node, err == nil)
		if err != nil && !strings.Contains(err.Error(), override) {
			r.Errorf("the drain neither ends nor names its override: %v", err)
		}
	}
}

func (r *run) releaseStep() func() {
	values, bad := r.change(), r.random.IntN(2) == 0
	if bad {
		values += "," + badValues[r.random.IntN(len(badValues))]
	}
	regrets, delay := r.random.IntN(2) == 0, r.delay(45*time.Second)
	return func() {
		before := r.revision
		r.expect(r.upgrade(values))
		if r.revision++; !bad {
			r.good = r.revision
		}
		if regrets {
			wait.Sleep(r.Context(), delay)
			r.rollBack(before)
		}
	}
}

func (r *run) rollBack(to int, flags ...string) {
	r.expect(r.helm(append([]string{"rollback", "gabion", fmt.Sprint(to)}, flags...)...))
	r.revision++
	r.good = r.revision
}

func (r *run) unlabelStep() func() {
	node := r.node()
	return func() { r.expect(r.kubectl("label", "node", node, storageLabel+"-")) }
}

func (r *run) controllerStep() func() {
	return func() {
		r.expect(r.kubectl("delete", "pods", "--wait=false", "-l", "app.kubernetes.io/component=controller"))
	}
}
