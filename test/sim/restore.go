package sim

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/storagenode/adapt"
)

// target models the backup of a live restore; see server/primary/RESTORES.md.
type target struct {
	content       []byte
	data, damaged block.RangeSet
	failing       block.RangeSet // a fetch of these fails, as slowly as S3's retries do
	down          bool
	window        int
	slowest       time.Duration // of a fetch
	fetches       int
}

var errTargetDown = errors.New("the target is down")

// beginFill gives a volume with a live load a random backup, which the write history takes for
// durable writes.
func (s *sim) beginFill() {
	b := &target{content: make([]byte, s.size), window: 1, slowest: s.between(10*time.Millisecond, 800*time.Millisecond)}
	for at := int64(0); at < s.size; at += geometry.ExtentSize {
		for _, off := range []int64{at, at + s.rand.Int64N(geometry.ExtentSize/blockSize-8)*blockSize} {
			if r := (block.Range{Offset: off, Length: (1 + s.rand.Int64N(8)) * blockSize}); off == 0 || s.chance(40) {
				w := s.log.Write(r.Offset, r.Length, true)
				w.Fill(b.content[r.Offset:r.End()])
				w.Acked()
				b.data = b.data.With(r.Set())
			}
		}
	}
	s.switches.backup = b
	for _, step := range []metapb.UpdateLoadRequest_Step{metapb.UpdateLoadRequest_BEGIN, metapb.UpdateLoadRequest_FINISH} {
		s.must("load", &metapb.Command{Kind: &metapb.Command_UpdateLoad{UpdateLoad: &metapb.UpdateLoadRequest{
			VolumeId: s.id.String(), Loader: "loader", Step: step, Offset: s.size,
		}}})
	}
}

// piece is what backup.Reader.Fetch returns.
func (b *target) piece(r block.Range) block.Piece {
	p, size := block.Piece{Range: r}, int64(len(b.content))
	if !b.data.Overlaps(r) && !b.damaged.Overlaps(r) {
		p.Length = size - r.Offset
		for next := range b.data.With(b.damaged).In(p.Range) {
			p.Length = min(p.Length, next.Offset-r.Offset)
		}
		return p
	}
	outside := block.RangeSet{0, size}.Without(r.Set())
	p.Data, p.Damaged, p.Damage = slices.Clone(b.content[r.Offset:r.End()]), b.damaged.Without(outside), fmt.Errorf("piece %d: %w", r.Offset/geometry.ExtentSize, block.ErrCorrupt)
	p.Written = b.data.Without(outside).Without(b.damaged)
	return p
}

func (v *volume) fetch(a core.Fetch) {
	b := v.switches.backup
	delay, fails := v.between(time.Millisecond, b.slowest), b.failing.Overlaps(a.Range)
	if b.fetches++; fails {
		delay += 15 * time.Second
	}
	v.later(delay, func() {
		var err error
		if b.down || fails {
			err = errTargetDown
		}
		v.tracef("volume: fetched [%d, +%d), urgent %t: %s", a.Offset, a.Length, a.Urgent, outcome(err))
		v.event(func(c *core.Core) { c.Fetched(a, b.piece(a.Range), err) })
	})
}

func (v *volume) reportRestore(a core.ReportRestore) {
	life := v.life
	cmd := &metapb.Command{Kind: &metapb.Command_ReportRestore{ReportRestore: adapt.RestoreRequest(v.id, v.core.Generation(), a)}}
	v.propose("report-restore", cmd, func(r metadata.Result, err error) {
		v.post(life, func() { v.event(func(c *core.Core) { c.RestoreReported(a, errors.Join(err, r.Err)) }) })
	})
}
