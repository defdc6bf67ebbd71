package wait

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

func TestGroupWaitsForAllWork(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var g Group
		began := time.Now()
		g.Go(func() {
			Sleep(t.Context(), time.Second)
			g.Go(func() { Sleep(t.Context(), time.Second) })
		})
		short, cancel := context.WithTimeout(t.Context(), 1500*time.Millisecond)
		defer cancel()
		if g.Wait(short) {
			t.Error("Wait succeeded while work was left")
		}
		if !g.Wait(t.Context()) || time.Since(began) != 2*time.Second {
			t.Errorf("Wait returned after %v of 2s", time.Since(began))
		}
	})
}

// With a sync.WaitGroup, this use is a data race and can panic.
func TestGroupTakesWorkDuringWait(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	for range 2000 {
		var g Group
		var users sync.WaitGroup
		for range 2 {
			users.Go(func() { g.Go(func() {}) })
			users.Go(func() {
				if !g.Wait(ctx) {
					t.Error("Wait missed the end of the work")
				}
			})
		}
		users.Wait()
	}
}
