package leader

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// loaderSilence is how long a client's restore in place may be silent before it is rolled back.
const loaderSilence = 15 * time.Minute

// Overwrites gives a volume its old content back when its restore in place cannot finish; see
// raft/metadata/LOADS.md.
type Overwrites struct {
	Env
	// Loaders gets the id of a volume whenever its loader calls.
	Loaders Requests
	// RollBack stops a volume's restore, and reverts the volume.
	RollBack func(ctx context.Context, vol *metapb.Volume, reason string) error

	silent stopwatches // by the id of the restore's snapshot
}

// Round is to be called every MaintainEvery.
func (o *Overwrites) Round(ctx context.Context, term uint64) (err error) {
	heard := o.Loaders.take()
	o.silent.beginRound(term, o.Clock())
	for vol := range o.View().Loading() {
		load, id := vol.GetLoad(), vol.GetOverwrite().GetSnapshotId()
		if !vol.GetOverwrite().GetRunning() || vol.GetOverwrite().GetDiscarded() || load.GetSuspended() {
			continue
		}
		active := load.GetTarget() != "" || heard[vol.GetId()] // the cluster resumes its own restores
		if active {
			o.silent.restart(id)
		}
		if load.GetPermanent() || !active && o.silent.elapsed(id) >= loaderSilence {
			attempt, cancel := context.WithTimeout(ctx, MaintainEvery) // a blocked volume must not hold up the others
			err = errors.Join(err, o.RollBack(attempt, vol, fmt.Sprintf("its command was silent for %s", units.FormatDuration(loaderSilence))))
			cancel()
		}
	}
	return err
}
