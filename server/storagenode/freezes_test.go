package storagenode

import (
	"slices"
	"testing"
	"time"
)

func TestFreezeWatchKeepsTheLastFreezes(t *testing.T) {
	var w freezeWatch
	now := time.Unix(1e9, 0)
	for _, seconds := range []int{0, 1, 3, 4, 2, 5, 6, 7, 1} {
		now = now.Add(time.Duration(seconds) * time.Second)
		w.check(now)
	}
	if got, want := w.ages(now), []int64{21e9, 14e9, 8e9, 1e9}; !slices.Equal(got, want) {
		t.Errorf("the ages are %v, want %v", got, want)
	}
}
