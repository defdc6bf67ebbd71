package volume

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

func TestManyLossesAreRoundedOutwards(t *testing.T) {
	var s Losses
	var all grid.Ranges
	for n := range int64(4 * maxLosses) {
		r := grid.WholeBlocks(n*n*block.MaxFill+grid.Grain, grid.Grain)
		all.Add(r)
		s.Add(chain.Damage{Ranges: grid.Ranges{r}})
	}
	if kept := s.Get().Ranges; len(kept) > maxLosses || len(all.Without(kept)) > 0 {
		t.Fatalf("%d ranges, which lack %v", len(kept), all.Without(kept))
	}
	if !s.Get().Mismatch {
		t.Error("blocks that no task has read count as unreadable")
	}
}
