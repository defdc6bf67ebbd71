package months

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/mountns"
	"github.com/gabion-storage/gabion/internal/testkit/release"
	"github.com/gabion-storage/gabion/test/chaos/internal/trial"
	"github.com/gabion-storage/gabion/test/cluster"
)

var (
	seedFlag    = flag.Uint64("seed", 0, "the first seed; 0 picks a new one")
	seedsFlag   = flag.Uint64("seeds", 1, "the number of consecutive seeds to run")
	lengthFlag  = flag.Duration("length", 5*time.Minute, "how long each seed draws operations")
	releaseFlag = flag.String("release", "", "a commit to test instead of this tree")
	onlyFlag    = flag.String("operations", "", "a regular expression that selects the operations (default all)")
	keepFlag    = flag.Bool("keep", false, "keep the logs of a run that passes")
)

func TestMain(m *testing.M) { mountns.Main(m.Run) }

func TestMonths(t *testing.T) {
	if dir := trial.IsolatedDir(); dir != "" {
		runSeed(t, dir)
		return
	}
	trial.RequireHost(t, "mkfs.ext4")
	if *releaseFlag != "" {
		tree, err := release.Extract(release.Tree(cluster.Root()), *releaseFlag, t.TempDir())
		testkit.Check(t, err)
		testkit.Check(t, tree.Build(tree.Path("gabion"), *releaseFlag))
		t.Setenv("GABION_BINARY", tree.Path("gabion"))
	}
	first := cmp.Or(*seedFlag, 1+rand.Uint64N(1<<32))
	for i := range *seedsFlag {
		seed := first + i
		trial.Isolate(t, repeat(seed), *keepFlag, fmt.Sprint("-seed=", seed), fmt.Sprint("-length=", *lengthFlag),
			"-release="+*releaseFlag, "-operations="+*onlyFlag)
	}
}

func repeat(seed uint64) string {
	command := fmt.Sprintf("to repeat: make months SEED=%d SPAN=%v", seed, *lengthFlag)
	if *releaseFlag != "" {
		command += " RELEASE=" + *releaseFlag
	}
	if *onlyFlag != "" {
		command += " SCENARIO='" + *onlyFlag + "'"
	}
	return command
}

// runSeed spends the run's length on one cluster. If a violation wrecks that, a new one takes over.
func runSeed(t *testing.T, dir string) {
	ctx, stop := signal.NotifyContext(t.Context(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	testkit.Check(t, exec.Command("ip", "link", "set", "lo", "up").Run())
	end := time.Now().Add(*lengthFlag)
	for life := uint64(1); ; life++ {
		home := filepath.Join(dir, fmt.Sprint(life))
		testkit.Check(t, os.Mkdir(home, 0o700))
		w := &world{
			Trial: trial.New(ctx, t, home), t: t, end: end,
			random: rand.New(rand.NewPCG(*seedFlag, 2*life)), dealer: rand.New(rand.NewPCG(*seedFlag, 2*life+1)),
			model: model{known: map[string]*volume{}}, since: map[string]time.Time{}, called: map[string]int{},
		}
		failure := w.Run(w.live)
		if failure != nil {
			w.record(failure)
			t.Log(w.SaveEvidence())
		}
		w.Wait()
		w.stopCluster()
		w.summarise()
		if _, broken := errors.AsType[*violation](failure); !broken || w.over() {
			return
		}
	}
}

// world is one cluster and its model. Only the main task uses it, except for the Trial.
type world struct {
	*trial.Trial
	machines
	model
	t      *testing.T
	random *rand.Rand
	dealer *rand.Rand // shuffles only the deck, so that its order does not depend on the cluster
	end    time.Time

	deck   []operation // those left to draw before the next shuffle
	doing  []string    // the current operation, after those that it is nested in
	focus  *disk       // if set, operations prefer the volumes on it
	demand int64       // the bytes that the current operation may take on a disk

	seen       sight
	neighbours []*neighbour
	since      map[string]time.Time // see lasts

	called               map[string]int // by command
	operations, refusals int
	levels               []float64 // of each disk after each operation
}

func (w *world) over() bool { return time.Now().After(w.end) }

func (w *world) live() {
	w.startCluster()
	w.do("backup policy set", "--schedule=30s", "--keep=5")
	w.startNeighbours()
	for range 2 * servers {
		w.steer()
	}
	for !w.over() {
		w.liveOn(1)
	}
	w.doing = []string{"the final audit"}
	w.finalAudit()
}

// summarise shows how much of its ground the run has covered.
func (w *world) summarise() {
	if n := len(w.levels); n > 0 {
		slices.Sort(w.levels)
		w.Report("%d operations and %d refusals for space; disks were %.0f%%, %.0f%% and %.0f%% full (10th, 50th and 90th percentile)",
			w.operations, w.refusals, 100*w.levels[n/10], 100*w.levels[n/2], 100*w.levels[9*n/10])
	}
	missed := slices.DeleteFunc(drawnCommands(), func(command string) bool { return w.called[command] > 0 })
	w.Report("not reached: %s", cmp.Or(strings.Join(missed, ", "), "nothing"))
}

func oneOf[T comparable](w *world, choices ...T) (chosen T) {
	if len(choices) > 0 {
		chosen = choices[w.random.IntN(len(choices))]
	}
	return chosen
}

func those[T comparable](list []T, keep func(T) bool) []T {
	return slices.DeleteFunc(slices.Clone(list), func(item T) bool { return !keep(item) })
}

func (w *world) oneIn(n int) bool { return w.random.IntN(n) == 0 }

// between returns whole MiB within the bounds, but at least one.
func (w *world) between(least, most int64) int64 {
	return max(1, (least+w.random.Int64N(max(1, most-least+1)))/mib) * mib
}
