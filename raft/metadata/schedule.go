package metadata

import (
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

func usesSchedules(c *metapb.Command) bool { return c.GetSchedule() != nil }

func (d *draft) applySchedule(*metapb.ScheduleCommand) (*metapb.Volume, error) {
	return nil, block.ErrUnsupported
}
