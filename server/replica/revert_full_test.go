package replica

import (
	"errors"
	"testing"
	"testing/synctest"

	"github.com/gabion-storage/gabion/internal/block"
)

// A revert's first attempt on a full disk fails, but frees the space that the next one needs.
func TestRevertOnAFullDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n, _, reverts, vol, snap := revertLab(t)
		reverts.generation = 5
		n.must(n.rules.Add("mkdir .new-" + vol.desc.ID.String() + ".2 #1 enospc"))
		err := snap.StartClone(t.Context(), 2, block.Clone{Volume: vol.desc.ID, Name: "v", Size: vol.desc.Size, Generation: 6, ExtentGroups: []block.GroupIndex{0}})
		if !errors.Is(err, block.ErrNoSpace) {
			t.Fatalf("got %v", err)
		}
		if _, err := vol.disk.Image(vol.desc.ID); !errors.Is(err, block.ErrNotFound) {
			t.Errorf("the discarded image is still there: %v", err)
		}
	})
}
