package kernel

import (
	"context"
	"log/slog"
	"testing"
	"testing/synctest"
)

// lateEvents is a driver whose subscriptions start only when a hung call has returned.
type lateEvents struct {
	Kernel
	returned chan struct{}
}

func (k lateEvents) Watch(ctx context.Context, dead func(int)) error {
	<-k.returned
	dead(-1)
	<-ctx.Done()
	return nil
}

func TestSubscriptionThatStartsAfterItsSuccessor(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		driver := lateEvents{returned: make(chan struct{})}
		m := &Manager{cfg: Config{Kernel: driver, Log: slog.New(slog.DiscardHandler)}, life: t.Context()}
		d := newDeadSockets()
		d.listen(m)()
		defer d.listen(m)()
		close(driver.returned)
		synctest.Wait()
		select {
		case <-d.ready:
		default:
			t.Error("the second subscription is not active")
		}
	})
}
