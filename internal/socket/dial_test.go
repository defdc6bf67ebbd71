package socket

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

func TestDialOutlastsLostSYNs(t *testing.T) {
	for lost, want := range map[int32]time.Duration{0: 0, 3: 3 * connectAgain, 100: connectTime} {
		synctest.Test(t, func(t *testing.T) {
			var attempts atomic.Int32
			began := time.Now()
			_, err := dialFirst(t.Context(), func(ctx context.Context) (net.Conn, error) {
				if attempts.Add(1) <= lost {
					<-ctx.Done()
					return nil, ctx.Err()
				}
				conn, _ := net.Pipe()
				return conn, nil
			})
			if took := time.Since(began); took != want || (err != nil) != (want == connectTime) {
				t.Errorf("%d lost SYNs: %v after %v", lost, err, took)
			}
		})
	}
}
