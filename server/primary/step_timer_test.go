package primary

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

type timedLink struct {
	Poster
	congested bool
	closed    atomic.Bool
}

func (l *timedLink) Congested() bool { return l.congested }
func (l *timedLink) Close()          { l.closed.Store(true) }

func TestStepWaitsLongerForACongestedReplica(t *testing.T) {
	for congested, limit := range map[bool]time.Duration{false: stepTimeout, true: congestedStepTimeouts * stepTimeout} {
		for _, took := range []time.Duration{limit - time.Second, limit + time.Second} {
			synctest.Test(t, func(t *testing.T) {
				l := &timedLink{congested: congested}
				stop := startStepTimer(&Copy{Member: l})
				time.Sleep(took)
				stop()
				if time.Sleep(time.Hour); l.closed.Load() != (took > limit) {
					t.Errorf("congested: %t; closed after a step of %v: %t", congested, took, l.closed.Load())
				}
			})
		}
	}
}
