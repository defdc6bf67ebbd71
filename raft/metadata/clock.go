package metadata

import "github.com/gabion-storage/gabion/raft/metapb"

// logPosition returns the position of the command, or nil if its level records none.
func (d *draft) logPosition() *metapb.Position {
	if !d.rules.recordsPositions() {
		return nil
	}
	return &metapb.Position{Epoch: d.epoch, Index: d.index}
}

// tick adds the command's time to the clock record; see CLOCKS.md.
func (d *draft) tick() {
	s := d.editSettings()
	if s.Clock == nil {
		s.Clock = &metapb.ClockRecord{TickedAt: d.time}
	}
	s.Clock = s.Clock.Ticked(d.time)
}
