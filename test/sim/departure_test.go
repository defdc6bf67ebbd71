package sim

import (
	"testing"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// TestRandomWithDepartures announces and withdraws the departure of the primary's node during a
// random run, which starts and cancels moves off disks that are not drained.
func TestRandomWithDepartures(t *testing.T) {
	eachSeed(t, 4, func(t *testing.T, seed uint64) {
		c := randomSetup(seed, 3)
		randomRunOn(t, seed, c, func(o *owner, end time.Duration) {
			node := o.primary().node
			stages := []metapb.Departure_Stage{metapb.Departure_LEAVING, metapb.Departure_STOPPING, metapb.Departure_LEAVING, metapb.Departure_STAGE_UNSPECIFIED}
			for i, stage := range stages {
				o.after((end-o.now)*time.Duration(i)/time.Duration(len(stages)), func() {
					change := &metapb.SetDepartureRequest{Node: node, Departure: &metapb.Departure{Stage: stage}}
					o.must("departure", &metapb.Command{Kind: &metapb.Command_SetDeparture{SetDeparture: change}})
				})
			}
		})
	})
}

// While a disk awaits its replacement, new extent groups get one replica less than the policy has.
func TestRandomWithNarrowAllocations(t *testing.T) {
	eachSeed(t, 4, func(t *testing.T, seed uint64) {
		c := randomSetup(seed, 3)
		randomRunOn(t, seed, c, func(o *owner, end time.Duration) {
			o.control.narrow = true
			o.after(end-o.now, func() { o.control.narrow = false })
		})
	})
}
