package turns

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

func TestKeyHasLimitedHolders(t *testing.T) {
	for width, want := range map[int]int{0: 1, 1: 1, 4: 4} {
		s := Set{Width: width}
		var held []func()
		for done, ok := s.Try("v"); ok && len(held) <= want; done, ok = s.Try("v") {
			held = append(held, done)
		}
		other, ok := s.Try("w")
		if len(held) != want || !ok {
			t.Fatalf("width %d: %d holders; another key: %t", width, len(held), ok)
		}
		for _, done := range append(held, other) {
			done()
		}
		if len(s.lines) != 0 {
			t.Errorf("width %d: %d lines are left", width, len(s.lines))
		}
	}
}

// Neither a call that gives up nor one that finds the line full stays in it.
func TestLineIsBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := Set{MaxInLine: 3}
		done, _ := s.Take(t.Context(), "v")
		brief, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if _, ok := s.Take(brief, "v"); ok {
			t.Fatal("two calls hold the key")
		}
		var waiting sync.WaitGroup
		for range 2 {
			waiting.Go(func() {
				if done, ok := s.Take(t.Context(), "v"); ok {
					done()
				} else {
					t.Error("a call within the limit was refused")
				}
			})
		}
		synctest.Wait()
		if _, ok := s.Take(t.Context(), "v"); ok {
			t.Error("a full line took another call")
		}
		done()
		waiting.Wait()
		if len(s.lines) != 0 {
			t.Errorf("%d lines are left", len(s.lines))
		}
	})
}
