package replica

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

func TestPreloadOutlastsTheSealsThatTimeOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNode(t, "/a")
		var loads atomic.Int32
		n.cfg.FS = vfstest.Inject(n.mem, func(op vfstest.Op) error {
			if op.Kind == "seek" && op.Name == "head.img" {
				loads.Add(1)
				time.Sleep(35 * time.Second)
			}
			return nil
		})
		s, v := n.open(), volume()
		for attempt, want := range []error{block.ErrUnavailable, block.ErrUnavailable, block.ErrUnavailable, nil} {
			ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
			_, err := n.replica(s, v, 0).Seal(ctx, block.Seal{Generation: 1, Size: v.Size})
			if cancel(); !errors.Is(err, want) || loads.Load() != 1 {
				t.Errorf("seal %d: %v after %d loads, want %v after one", attempt, err, loads.Load(), want)
			}
			s.CloseIdle()
			s.CloseIdle()
		}
		n.must(s.Close())
	})
}
