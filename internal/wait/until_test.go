package wait

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

func TestWithin(t *testing.T) {
	for needed, want := range map[int]bool{1: true, 3: true, 4: false} {
		synctest.Test(t, func(t *testing.T) {
			calls := 0
			got := Within(t.Context(), 25*time.Second, 10*time.Second, func() bool { calls++; return calls == needed })
			if got != want || calls != min(needed, 3) {
				t.Errorf("a condition that holds at call %d: %t after %d calls", needed, got, calls)
			}
		})
	}
}

func TestForLeavesASlowFunctionRunning(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		release := make(chan struct{})
		defer close(release)
		if !For(ctx, func() {}) || For(ctx, func() { <-release }) {
			t.Error("For must return true exactly if the function returns in time")
		}
	})
}
