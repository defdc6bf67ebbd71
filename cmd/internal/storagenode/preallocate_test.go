package storagenode

import (
	"testing"

	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestDeletedVolumeStopsPreallocating(t *testing.T) {
	for deletion, want := range map[*metapb.Deletion]bool{nil: true, {PurgeAt: 1}: false} {
		if got := takesSpace(&metapb.Volume{Policy: &metapb.Policy{Preallocate: new(true)}, Deletion: deletion}); got != want {
			t.Errorf("with the deletion %v: got %t", deletion, got)
		}
	}
}
