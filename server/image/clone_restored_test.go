package image

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// A metadata service restored from a backup considers a clone pending, although it has since been
// completed and used.
func TestH70CutOfWhatIsUsed(t *testing.T) {
	d := openDisk(t, labFS(t))
	i := newImage(t, d, volA, extent)
	testkit.Check(t, do(i, put(1, 0, fill(1, 4096))))
	testkit.Check(t, i.StartClone(into(i, volB, 1)))
	testkit.Check(t, i.FinishClone(t.Context(), volB))
	b := getImage(t, d, volB)
	testkit.Check(t, b.Seal(2, 1)) // its first primary
	w := put(1, 0, fill(9, 4096))
	w.Generation = 2
	testkit.Check(t, do(b, w))
	testkit.Check(t, b.Sync())

	for g := block.Generation(1); g < 6; g++ { // the backup is of before; each attempt that fails is followed by another
		testkit.Check(t, i.StartClone(into(i, volB, g)))
		if err := i.FinishClone(t.Context(), volB); err == nil {
			t.Errorf("in generation %d the volume was made anew", g)
			break
		}
	}
	isAll(t, get(t, getImage(t, d, volB), 0, 4096), 9)
}
