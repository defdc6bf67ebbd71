package controller

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/gabion-storage/gabion/internal/block"
)

// countingTarget counts the backups that have begun.
type countingTarget struct {
	slowTarget
	begun atomic.Int32
}

func (s *countingTarget) backUp(ctx context.Context, _, _ string) error {
	s.begun.Add(1)
	return s.wait(ctx)
}

func TestBackupsTakeTurnsForEachTarget(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, service := New(newCluster()), &countingTarget{slowTarget: slowTarget{outcome: make(chan error)}}
		c.targets = service
		defer close(service.outcome)
		start := func(target string) string {
			h := handle{target: target, snapshotID: block.NewUUID().String()}
			c.backUp(t.Context(), h)
			return h.String()
		}
		expect := func(want int32, when string) {
			t.Helper()
			if synctest.Wait(); service.begun.Load() != want {
				t.Errorf("%s: %d backups have begun, want %d", when, service.begun.Load(), want)
			}
		}
		first := start("vault")
		for range 5 {
			start("vault")
		}
		c.tasks.stop(start("vault"))
		expect(4, "with one target")
		start("other")
		expect(5, "with two targets")
		c.tasks.stop(first)
		expect(6, "after one has ended")
	})
}
