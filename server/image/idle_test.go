package image

import (
	"slices"
	"testing"
)

// The periodic tasks of a disk wake up together, so one of them often holds a volume's lock while
// another lists the images.
func TestListingsIncludeAnImageWhoseVolumeIsLocked(t *testing.T) {
	k := newKin(t, false, kinGroup)
	i, h := k.image(volA), k.disk.place(volA)
	h.mu.Lock()
	defer h.mu.Unlock()
	if !slices.Contains(k.disk.OpenImages(), i) {
		t.Error("the image is not listed as open, so it would miss a checkpoint")
	}
	for pass, want := range []bool{false, true} {
		if idle := slices.Contains(k.disk.IdleImages(), i); idle != want {
			t.Errorf("pass %d: idle is %t", pass, idle)
		}
	}
}
