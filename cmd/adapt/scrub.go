package adapt

import (
	"context"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/primary"
)

var _ primary.ScrubReporter = Metadata{}

// ReportScrub implements primary.ScrubReporter.
func (m Metadata) ReportScrub(ctx context.Context, id block.VolumeID, g block.Generation, s primary.Scrub) error {
	_, err := m.API.ReportScrub(ctx, ScrubRequest(id, g, s))
	return err
}

// ScrubRequest converts a scrub's progress to its API request, which is also the command that the
// Raft log stores.
func ScrubRequest(id block.VolumeID, g block.Generation, s primary.Scrub) *metapb.ReportScrubRequest {
	out := &metapb.Scrub{Id: s.ID, Offset: s.Offset, Checked: s.Checked, Repaired: s.Repaired, Lost: s.Lost, Conflicts: s.Conflicts, Partial: s.Partial}
	for _, r := range s.Damaged[:min(len(s.Damaged), metapb.MaxDamagedRanges)] {
		out.Damaged = append(out.Damaged, &metapb.ByteRange{Offset: r.Offset, Length: r.Length})
	}
	return &metapb.ReportScrubRequest{VolumeId: id.String(), Generation: uint64(g), Scrub: out, Done: s.Done}
}

// scrubFrom converts a running scrub, which may be nil.
func scrubFrom(s *metapb.Scrub) primary.Scrub {
	out := primary.Scrub{
		ID: s.GetId(), Offset: s.GetOffset(), Checked: s.GetChecked(), Repaired: s.GetRepaired(),
		Lost: s.GetLost(), Conflicts: s.GetConflicts(), Partial: s.GetPartial(),
	}
	for _, r := range s.GetDamaged() {
		out.Damaged = append(out.Damaged, block.Range{Offset: r.GetOffset(), Length: r.GetLength()})
	}
	return out
}
