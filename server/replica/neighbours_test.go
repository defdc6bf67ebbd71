package replica

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestDiskIsSharedWhileVolumesTakeTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var n neighbours
		a, b := new(seat), new(seat)
		for _, c := range []struct {
			perSecond int // requests of b, while a is busy
			shared    bool
		}{{0, false}, {1, false}, {3, true}, {1000, true}, {1, false}, {100, true}, {0, false}} {
			pause := time.Second / time.Duration(max(c.perSecond, 1))
			for passed := time.Duration(0); passed < 30*time.Second; passed += pause {
				if c.perSecond > 0 {
					n.use(b)
				}
				n.use(a)
				n.use(a)
				time.Sleep(pause / 2)
				if got := n.shared(); passed > 2*sharedFor && got != c.shared {
					t.Fatalf("after %v at %d requests a second: shared: %v", passed, c.perSecond, got)
				}
				time.Sleep(pause / 2)
			}
		}
	})
}
