package chaos

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/gabion-storage/gabion/test/chaos/internal/trial"
)

var (
	seedFlag   = flag.Uint64("seed", 0, "the seed; 0 picks a new one")
	faultsFlag = flag.String("faults", "", "the faults to choose from, separated by commas (default all)")
	lengthFlag = flag.Duration("length", 0, "the approximate time to spend on faults; 0 runs each once")
	keepFlag   = flag.Bool("keep", false, "keep the logs of a run that passes")
)

func TestChaos(t *testing.T) {
	if dir := trial.IsolatedDir(); dir != "" {
		runChaos(t, dir)
		return
	}
	trial.RequireHost(t, "nsenter", "fsfreeze", "tc", "nbdfuse")
	seed := *seedFlag
	if seed == 0 {
		seed = 1 + rand.Uint64N(1<<32)
	}
	if _, err := schedule(seed, *faultsFlag, *lengthFlag); err != nil {
		t.Fatal(err)
	}
	repeat := fmt.Sprintf("to repeat: make chaos SPAN=0 SEED=%d", seed)
	if *lengthFlag != 0 {
		repeat += fmt.Sprint(" LENGTH=", *lengthFlag)
	}
	if *faultsFlag != "" {
		repeat += " FAULTS=" + *faultsFlag
	}
	trial.Isolate(t, repeat, *keepFlag, fmt.Sprint("-seed=", seed), "-faults="+*faultsFlag, fmt.Sprint("-length=", *lengthFlag))
}
