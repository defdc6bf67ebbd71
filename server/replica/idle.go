package replica

import (
	"context"
	"time"

	"github.com/gabion-storage/gabion/server/image"
)

// closeIdleEvery is how often each disk closes the images that no primary uses.
const closeIdleEvery = 5 * time.Second

// Close says that the primary will not use this handle again, so its image may be closed. It has
// no effect on a handle that was sealed later. It does not block.
func (rep *Replica) Close() {
	if t := rep.ticket.Load(); t != nil {
		t.abandoned.Store(true)
	}
}

func (s *Store) closeIdleLoop(ctx context.Context, sl *slot) {
	for d := range s.every(ctx, closeIdleEvery, sl) {
		s.redescribe(d)
		s.closeIdle(d)
	}
}

// CloseIdle closes, on all disks, the images that no primary uses and that were not looked up
// since the previous call. Run does this periodically; the simulator calls CloseIdle instead.
func (s *Store) CloseIdle() {
	for _, d := range s.online() {
		s.closeIdle(d)
	}
}

func (s *Store) closeIdle(d *image.Disk) {
	for _, img := range d.IdleImages() {
		s.mu.Lock()
		st := s.seat(key{d.ID(), img.ID()})
		s.mu.Unlock()
		// The first sync may take long, so it runs where no seal waits for it. A logged snapshot on a
		// full disk stays open until a later pass. Any other failure ends the disk's instance.
		if !st.vacant() || img.Sync() != nil {
			continue
		}
		if err := st.closeImage(img); err != nil {
			s.cfg.Log.Warn("cannot close an idle image", "volume_id", img.ID().String(), "disk_id", d.ID().String(), "err", err)
		}
	}
}

// vacant reports whether no primary uses the replica.
func (st *seat) vacant() bool {
	t := st.admits.Load()
	return t == nil || t.abandoned.Load()
}

// closeImage closes the fence and then the image, unless the replica is in use. The seat stays,
// with the fence's generation and the read lease.
func (st *seat) closeImage(img *image.Image) error {
	if !st.sealing.TryAcquire(1) {
		return nil
	}
	defer st.sealing.Release(1)
	if !st.vacant() {
		return nil
	}
	st.admits.Store(nil)
	if st.inFlight.Load() != 0 {
		return nil
	}
	return img.CloseIfIdle()
}
