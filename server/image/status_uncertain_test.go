package image

import (
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// A scrub skips what Status calls a hole, so a hole whose checksum is in doubt must not be one.
func TestHoleInDoubtCountsAsData(t *testing.T) {
	const extentSize, region = 64 << 20, 1 << 20
	l := newSumsLab(t, extentSize)
	testkit.Check(t, do(l.Image, put(1, 0, blocksOf("a"))))
	testkit.Check(t, l.Sync())
	l.crash(0)
	hasCondition(t, l.Image, grain, block.Plausible)
	hasCondition(t, l.Image, region, block.Good)
	status, err := l.Status(nil, 0, extentSize, 9)
	testkit.Check(t, err)
	if expected := []block.Status{{Length: region}, {Length: extentSize - region, Hole: true, Zero: true}}; !slices.Equal(status, expected) {
		t.Errorf("status %+v, want %+v", status, expected)
	}
}
