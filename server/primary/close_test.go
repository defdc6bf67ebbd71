package primary

import (
	"testing"
	"testing/synctest"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// slowToClose is a stream whose Close waits for proceed.
type slowToClose struct {
	*memStream
	proceed chan struct{}
}

func (s slowToClose) Close(reason error) {
	<-s.proceed
	s.memStream.Close(reason)
}

// An event executes its actions after it has released the volume's lock, and they may start calls.
func TestCloseWaitsForActionsOfOtherEvents(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t, nil)
		stream := slowToClose{newStream(), make(chan struct{})}
		defer testkit.Must(r.m.Open(t.Context(), r.name(""), stream)).Disconnect()
		go r.m.opened(r.meta.m.Volume.ID).event((*core.Core).Stop)
		synctest.Wait()
		closed := make(chan error, 1)
		go func() { closed <- r.m.Close(t.Context()) }()
		synctest.Wait()
		if len(closed) > 0 {
			t.Error("Close returned while an event still executed its actions")
		}
		close(stream.proceed)
		testkit.Check(t, <-closed)
	})
}
