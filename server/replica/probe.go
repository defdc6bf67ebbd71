package replica

import (
	"context"
	"time"

	"github.com/gabion-storage/gabion/internal/latency"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/replica/internal/progress"
	"github.com/gabion-storage/gabion/server/vfs"
)

const (
	probeEvery = time.Second
	probeSize  = 4096
)

// prober writes to one open instance of a disk, to learn whether it makes progress.
type prober struct {
	store    *Store
	slot     *slot
	disk     *image.Disk
	file     vfs.File // nil: not open yet
	block    [probeSize]byte
	detector progress.Detector
}

// hungError refuses a hung disk. Like a link's refusal, it tells a primary that the disk may return,
// so that it keeps the replica while the other disks stall too.
type hungError struct{ error }

func (e hungError) Unwrap() error { return e.error }
func (hungError) Refused()        {}

// probeLoop finds out when a disk is hung, slow or congested. See "Hung and slow disks" in DESIGN.md.
func (s *Store) probeLoop(ctx context.Context, sl *slot) {
	for d := range s.every(ctx, probeEvery, sl) {
		p := &prober{store: s, slot: sl, disk: d}
		p.run(ctx)
	}
}

// run probes until ctx or the instance ends.
func (p *prober) run(ctx context.Context) {
	for ended := false; !ended; {
		p.probe()
		ended = !p.rest(ctx)
	}
	p.slot.congested.Store(false)
	p.slot.standstill.Store(0)
	if p.file != nil {
		_ = p.file.Close()
	}
	p.store.mu.Lock()
	defer p.store.mu.Unlock()
	p.slot.hung, p.slot.slow = false, false
}

// rest observes the device until the next probe is due. It returns false if ctx or the instance ends.
func (p *prober) rest(ctx context.Context) bool {
	for range probeEvery / progress.Tick {
		select {
		case <-time.After(progress.Tick):
			p.detector.Resting(p.work())
			p.publish()
		case <-p.disk.Failed():
			return false
		case <-ctx.Done():
			return false
		}
	}
	return true
}

// probe returns when one write has ended, and publishes the verdict meanwhile.
func (p *prober) probe() {
	done := make(chan struct{})
	go func() {
		p.write()
		close(done)
	}()
	for {
		select {
		case <-done:
			p.detector.Done()
			p.publish()
			return
		case <-time.After(progress.Tick):
			p.detector.Waiting(p.work())
			p.publish()
		}
	}
}

// write ignores errors: a disk that reports one does not hang, and only an error that concerns a
// volume's data may end the instance.
func (p *prober) write() {
	if p.file == nil {
		f, err := p.disk.OpenScratch()
		if err != nil {
			return
		}
		p.file = f
	}
	p.block[0]++ // some file systems skip writes of zeros or of equal content
	began := p.slot.timing.probe.Begin(latency.Now())
	_, err := p.file.WriteAt(p.block[:], 0)
	synced := err == nil && p.file.Datasync() == nil
	p.slot.timing.probe.End(began, latency.Now(), synced)
}

// work returns what the device has completed. Without its statistics, the images' syncs stand in.
func (p *prober) work() progress.Work {
	p.store.mu.Lock()
	device := p.slot.hardware.device
	p.store.mu.Unlock()
	if w, ok := progress.OfDevice(device); ok {
		return w
	}
	c := p.disk.Counters()
	return progress.Work{Written: c.Syncs + c.RecordSyncs, Partial: true}
}

func (p *prober) publish() {
	s, sl, hung, slow := p.store, p.slot, p.detector.Hung(), p.detector.Slow()
	sl.congested.Store(p.detector.Congested())
	sl.timing.due.Store(true)
	sl.standstill.Store(int64(p.detector.Standstill()))
	s.mu.Lock()
	wasHung, wasSlow := sl.hung, sl.slow
	sl.hung, sl.slow = hung, slow
	s.mu.Unlock()
	switch {
	case hung && !wasHung:
		s.cfg.Log.Warn("disk is hung: it completes no writes", "disk_id", p.disk.ID().String(), "path", sl.path)
		s.cfg.Changed(p.disk.ID())
	case slow && !wasSlow:
		s.cfg.Log.Warn("disk is very slow", "disk_id", p.disk.ID().String(), "path", sl.path)
	case !hung && !slow && (wasHung || wasSlow):
		s.cfg.Log.Info("disk makes progress again", "disk_id", p.disk.ID().String(), "path", sl.path)
	}
}
