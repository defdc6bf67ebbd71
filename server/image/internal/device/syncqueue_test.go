package device

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// A disk is congested while it works off a backlog, and not when it is merely slow or hangs.
func TestCongestion(t *testing.T) {
	for _, c := range []struct {
		name      string
		syncs     int
		hangsAt   time.Duration
		congested bool
	}{
		{"backlog", 20 * maxSyncs, time.Hour, true},
		{"few syncs", congestedAt - 1, time.Hour, false},
		{"hangs during a backlog", 20 * maxSyncs, 2 * time.Second, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				d := New(nil, nil)
				began := time.Now()
				device := func() error {
					if time.Sleep(300 * time.Millisecond); time.Since(began) > c.hangsAt {
						time.Sleep(time.Minute)
					}
					return nil
				}
				var volumes sync.WaitGroup
				for range c.syncs {
					volumes.Go(func() {
						for time.Since(began) < 4*time.Second {
							_ = d.SyncData(device)
						}
					})
				}
				if time.Sleep(3 * time.Second); d.Congested() != c.congested {
					t.Errorf("congested: %v", !c.congested)
				}
				volumes.Wait()
			})
		})
	}
}

func TestOnlyPiecesOfALongOperationAreProgress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d, began := New(nil, nil), time.Now()
		if d.Advanced(began); d.Congested() {
			t.Error("congested by a short operation")
		}
		time.Sleep(longOperation)
		if d.Advanced(began); !d.Congested() {
			t.Error("not congested by a long operation")
		}
		if time.Sleep(congestedFor); d.Congested() {
			t.Error("congested although the operation has stopped")
		}
	})
}
