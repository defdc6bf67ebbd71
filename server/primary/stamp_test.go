package primary

import (
	"context"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/server/primary/core"
)

// batchRecorder is a Metadata that notes the size of each batch of stamps.
type batchRecorder struct {
	Metadata
	sizes []int
}

func (r *batchRecorder) ReportStamps(_ context.Context, reports []core.ReportStamps) error {
	r.sizes = append(r.sizes, len(reports))
	return nil
}

func TestStampsAreCommittedAtABoundedRate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		metadata := new(batchRecorder)
		w, began := newWitness(metadata), time.Now()
		var volumes sync.WaitGroup
		for range 2*witnessBatch + 1 {
			volumes.Go(func() {
				if err := submit(ctx, w.routine, core.ReportStamps{}); err != nil {
					t.Error(err)
				}
			})
		}
		synctest.Wait()
		go w.run(ctx)
		synctest.Wait()
		if err := submit(ctx, w.urgent, core.ReportStamps{}); err != nil || time.Since(began) > 0 {
			t.Errorf("a closing volume waited %v: %v", time.Since(began), err)
		}
		volumes.Wait()
		if want := []int{witnessBatch, 1, witnessBatch, 1}; !slices.Equal(metadata.sizes, want) || time.Since(began) != 2*witnessEvery {
			t.Errorf("batches of %v in %v, want %v", metadata.sizes, time.Since(began), want)
		}
	})
}
