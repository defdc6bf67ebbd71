package backup

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"sync/atomic"
	"time"
)

// DefaultScrubInterval is the time in which the backups of a volume read all of their data.
const DefaultScrubInterval = 30 * 24 * time.Hour

const (
	segmentSize = segmentChunks * chunkSize
	// scrubStep is the most that an interrupted scrub reads again.
	scrubStep = 16 * shardSize
	// scrubOutages allows for 16 objects that the target refuses twice. More point to the target as a whole.
	scrubOutages = 32
)

// errDiffers means that a backup's objects are intact, but do not hold its snapshot.
var errDiffers = errors.New("the backup differs from its snapshot")

// Scrub is the content of a scrub record. A backup continues the scrub of its base. See "Scrubs" in
// FORMAT.md.
type Scrub struct {
	BeganAt    time.Time `json:"began_at"` // of the present round
	AdvancedAt time.Time `json:"advanced_at"`
	Offset     int64     `json:"offset"`   // the round has read all before it
	Verified   bool      `json:"verified"` // an earlier round has ended, at BeganAt
}

// dueUntil returns the offset up to which a backup reads. The pace ends a round after nine tenths of
// the interval, so that a late backup still ends it in time. A backup reads all that is left if the
// next one, at the same distance, would come too late.
func (s Scrub) dueUntil(size int64, interval time.Duration, now time.Time) int64 {
	passed, left := max(now.Sub(s.AdvancedAt), 0), s.BeganAt.Add(interval/10*9).Sub(now)
	if left <= 0 || passed > left+interval/10 || left > interval { // the last follows a wrong clock
		return size
	}
	share := int64(float64(size-s.Offset) * float64(passed) / (float64(passed) + float64(left)))
	return s.Offset + share/segmentSize*segmentSize // a smaller part would download patches repeatedly
}

// readScrub starts a round if the backup has no valid record.
func (r *Repository) readScrub(ctx context.Context, k known) (Scrub, error) {
	data, err := r.readIfIntact(ctx, k.id.record(scrubRecord), maxRecord)
	return parseScrub(data, k.record), err
}

func parseScrub(data []byte, of record) (s Scrub) {
	if json.Unmarshal(data, &s) != nil || s.Offset < 0 || s.Offset >= of.Size || s.Offset%segmentSize != 0 {
		return Scrub{BeganAt: of.StartedAt, AdvancedAt: of.StartedAt}
	}
	return s
}

// writeScrub starts the next round if the present one has reached the end.
func (r *Repository) writeScrub(ctx context.Context, k known, s Scrub) error {
	if now := r.now().UTC(); s.Offset >= k.Size {
		s = Scrub{BeganAt: now, AdvancedAt: now, Verified: true}
	}
	_, err := r.writeRecord(ctx, k.id, scrubRecord, s)
	return err
}

// inheritScrub gives a backup the scrub record of its base, unless that is zero.
func (r *Repository) inheritScrub(ctx context.Context, k, base known) error {
	if base.ID == "" {
		return nil
	}
	state, err := r.readScrub(ctx, base)
	if err != nil {
		return err
	}
	return r.writeScrub(ctx, k, state)
}

// FinishScrub reads the part of a finished backup that the present round of its scrub has not read.
// It returns ErrCorrupt for damage. Repeating an interrupted call resumes it.
func (r *Repository) FinishScrub(ctx context.Context, id string, progress ProgressFunc) error {
	k, err := r.loadFinished(ctx, id)
	if err != nil {
		return err
	}
	return r.scrub(ctx, k, nil, 0, progress)
}

// scrub reads the share of a backup that is due, or all that is left if the interval is 0. It
// compares that share with the source, unless the source is nil. It continues after damage, so that
// one backup can replace all of it.
func (r *Repository) scrub(ctx context.Context, k known, source Source, interval time.Duration, progress ProgressFunc) error {
	state, err := r.readScrub(ctx, k)
	now := r.now().UTC()
	s := scan{r: r, known: k, notify: progress, badSectors: true}
	s.outages.Store(scrubOutages)
	var damage error
	for end := state.dueUntil(k.Size, interval, now); err == nil && state.Offset < end; {
		s.from, s.to, s.found = state.Offset, min(state.Offset+scrubStep, end), nil
		c := &comparison{scan: &s, source: source, stored: make([]bool, chunksIn(s.to-s.from))}
		// The offset does not pass unrecorded damage, because the next scrub must find it again.
		if err = c.run(ctx); isDamage(err) && !errors.Is(err, errUnrecorded) {
			damage = err
		} else if err != nil {
			break
		}
		if state.Offset = s.to; s.to == end {
			state.AdvancedAt = now
		}
		err = r.writeScrub(ctx, k, state)
	}
	return cmp.Or(damage, err)
}

// comparison reads one step of a scrub.
type comparison struct {
	scan    *scan
	source  Source
	stored  []bool // by chunk of the step: the backup has the chunk
	differs atomic.Bool
}

func (c *comparison) run(ctx context.Context) error {
	if c.source != nil {
		c.scan.use = c.compare
	}
	err := c.scan.run(ctx)
	if err == nil {
		err = c.scan.verdict(ctx)
	}
	if err == nil && c.source != nil {
		err = c.compareHoles(ctx)
	}
	if err == nil && c.differs.Load() {
		return errDiffers
	}
	return err
}

// compare skips a chunk with a lost block, because the backup may have what the volume has lost.
func (c *comparison) compare(ctx context.Context, chunk []byte, offset int64) error {
	c.stored[(offset-c.scan.from)/chunkSize] = true
	want := make([]byte, min(chunkSize, c.scan.Size-offset))
	err := c.source.ReadAt(ctx, want, offset)
	if LostIn(err) != nil {
		return nil
	}
	if err == nil && !bytes.Equal(trimZeros(chunk), trimZeros(want)) {
		c.differs.Store(true)
	}
	return err
}

// compareHoles reads the chunks that the source has allocated, and that the backup has as zeros.
func (c *comparison) compareHoles(ctx context.Context) error {
	s := c.scan
	work, first := s.r.newPipeline(ctx), s.from/chunkSize
	defer work.stop()
	p := planner{size: s.to, next: first, do: func(st step) (err error) {
		for chunk := st.first; chunk < st.end && !st.zero && err == nil; chunk++ {
			if !c.stored[chunk-first] {
				err = work.add(func(ctx context.Context) error { return c.compare(ctx, nil, chunk*chunkSize) }, func() error { return s.report(s.to) })
			}
		}
		return err
	}}
	if err := p.run(c.source.Changes(ctx, "", s.from)); err != nil {
		return err
	}
	return work.drain()
}
