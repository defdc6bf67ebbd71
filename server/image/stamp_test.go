package image

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestRollbackVerdictLastsUntilRestore(t *testing.T) {
	fs := labFS(t)
	i := newImage(t, openDisk(t, fs), volA, extent)
	g := i.Generation() + 1
	testkit.Check(t, i.Seal(g, 0))
	testkit.Check(t, i.StoreStamp(5))
	testkit.Check(t, i.StoreStamp(4))
	testkit.Check(t, i.RequireStamp(5, g))
	if i.Stamp() != 5 || i.Content() != g {
		t.Fatalf("a current image has stamp %d and content %d", i.Stamp(), i.Content())
	}
	testkit.Check(t, i.RequireStamp(6, g))

	i = getImage(t, openDisk(t, fs.Crash(0)), volA)
	testkit.Check(t, i.RequireStamp(6, g))
	testkit.Check(t, i.Seal(g+1, g))
	if i.Stamp() != 6 || i.Content() >= g {
		t.Fatalf("after a power cut, a rolled-back image has stamp %d and content %d", i.Stamp(), i.Content())
	}
	testkit.Check(t, i.Restore(g+1, allGroups(i)))
	testkit.Check(t, i.RequireStamp(6, g))
	if i.Content() != g+1 {
		t.Fatalf("a restored image has content %d", i.Content())
	}
}
