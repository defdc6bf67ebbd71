package wait

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

func TestSleepEndsAtTheFirstEvent(t *testing.T) {
	for name, c := range map[string]struct {
		deadline, wake, want time.Duration
		live                 bool
	}{
		"timer":   {deadline: time.Hour, wake: time.Hour, want: time.Minute, live: true},
		"context": {deadline: time.Second, wake: time.Hour, want: time.Second},
		"wake":    {deadline: time.Hour, wake: 2 * time.Second, want: 2 * time.Second, live: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), c.deadline)
			defer cancel()
			wake, began := make(chan struct{}), time.Now()
			defer time.AfterFunc(c.wake, func() { close(wake) }).Stop()
			if live := SleepOr(ctx, time.Minute, wake); live != c.live || time.Since(began) != c.want {
				t.Errorf("%s: returned %t after %v, want %t after %v", name, live, time.Since(began), c.live, c.want)
			}
		})
	}
}
