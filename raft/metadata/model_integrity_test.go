package metadata

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// TestScrubsAgainstModel interleaves scrubs and corruption with policy changes, snapshots and drains.
func TestScrubsAgainstModel(t *testing.T) {
	t.Parallel()
	for i := range uint64(2) {
		t.Run(fmt.Sprint("seed=", *seed, ",", i), func(t *testing.T) {
			againstModel(t, &generator{source: rand.New(rand.NewPCG(*seed, i)), moving: true, scrubbing: true}, 600)
		})
	}
}

func (g *generator) scrub(c *metapb.Command, v *View) {
	vol := g.volume(v)
	key, disk := volumeID(vol), id(fmt.Sprint("d", 2+g.IntN(7)))
	scrub, generation := v.Volume(key).GetIntegrity().GetScrubs(), v.Grant(key).GetGeneration()
	if g.seldom() {
		scrub, generation = uint64(g.IntN(3)), generation+uint64(g.IntN(2))
	}
	switch k := g.IntN(20); {
	case k < 4:
		c.Kind = &metapb.Command_StartScrub{StartScrub: &metapb.StartScrub{VolumeId: vol, Manual: g.seldom()}}
	case k < 5:
		c.Kind = &metapb.Command_CancelScrub{CancelScrub: &metapb.CancelScrub{VolumeId: vol, Id: scrub}}
	case k < 7 && v.Volume(key) != nil && !v.Volume(key).GetSource().GetPending():
		c.Kind = &metapb.Command_SetPolicy{SetPolicy: &metapb.SetPolicy{VolumeId: vol, Changes: &metapb.Policy{Checksums: new(g.IntN(3) > 0)}}}
	case k < 8:
		c.Kind = &metapb.Command_RecordEvent{RecordEvent: &metapb.RecordEvent{Event: &metapb.Event{Type: g.one(BlocksLost, ReplicasDisagree), VolumeId: vol}}}
	case k < 11:
		c.Kind = &metapb.Command_RecordCorruption{RecordCorruption: &metapb.RecordCorruption{
			DiskId: disk, Process: g.one("p1", "p2"), Total: uint64(g.IntN(5)), MergeAfter: c.Time + 200, Limit: 2}}
	case k < 12:
		c.Kind = &metapb.Command_DrainCorrupting{DrainCorrupting: &metapb.DrainCorrupting{DiskId: disk, Limit: 2, CountAfter: c.Time / 2}}
	case k < 13:
		c.Kind = &metapb.Command_MarkDisks{MarkDisks: &metapb.MarkDisks{Disks: []string{disk}, Mark: metapb.MarkDisks_KEPT}}
	default:
		s := &metapb.Scrub{Id: scrub, Offset: g.size(), Partial: g.seldom(), Lost: int64(g.IntN(6) / 5)}
		c.Kind = &metapb.Command_ReportScrub{ReportScrub: &metapb.ReportScrubRequest{VolumeId: vol, Generation: generation, Scrub: s, Done: g.IntN(2) == 0}}
	}
}

type modelIntegrity struct {
	off, complete, manual bool
	scrubs, running, last uint64
	offset, lost          int64
	partial, damaged      bool
	damagedIn             uint64
}

type modelCorruption struct {
	process   string
	total     uint64
	incidents []int64
	drained   bool
	keptAt    int64
}

func usesChecksums(c *metapb.Command) bool {
	p := c.GetCreateVolume().GetPolicy()
	return p != nil && p.Checksums != nil || c.GetStartScrub() != nil || c.GetCancelScrub() != nil || c.GetReportScrub() != nil ||
		c.GetRecordCorruption() != nil || c.GetDrainCorrupting() != nil
}

// enableChecksums follows the first command of level 9 that changes the state.
func (m *model) enableChecksums() {
	for _, v := range m.volumes {
		if !m.checksums && !v.sums.off && !v.sums.complete && v.primary != "" && !v.pending {
			v.version++
		}
	}
	m.checksums = true
}

func (m *model) applyIntegrity(c *metapb.Command) error {
	switch k := c.Kind.(type) {
	case *metapb.Command_RecordEvent:
		if v := m.volumes[k.RecordEvent.Event.VolumeId]; v != nil && c.Level >= 9 && !v.sums.off && k.RecordEvent.Event.Type != "SomethingHappened" {
			v.sums.damaged, v.sums.damagedIn = true, v.sums.scrubs
		}
		return nil
	case *metapb.Command_StartScrub:
		return m.volumes[k.StartScrub.VolumeId].startScrub(k.StartScrub.Manual, c.Level)
	case *metapb.Command_ReportScrub:
		return m.volumes[k.ReportScrub.VolumeId].reportScrub(k.ReportScrub)
	case *metapb.Command_CancelScrub:
		v := m.volumes[k.CancelScrub.VolumeId]
		if v == nil {
			return block.ErrNotFound
		}
		if v.sums.running != 0 && v.sums.running == k.CancelScrub.Id {
			v.sums.running = 0
			v.version++
		}
		return nil
	case *metapb.Command_RecordCorruption:
		return m.recordCorruption(k.RecordCorruption, c.Time)
	case *metapb.Command_DrainCorrupting:
		return m.drainCorrupting(k.DrainCorrupting)
	}
	panic("unknown command")
}

func (v *modelVolume) startScrub(manual bool, level uint32) error {
	switch {
	case v == nil:
		return block.ErrNotFound
	case v.pending, v.sums.off:
		return block.ErrPrecondition
	case v.sums.running == 0, manual && !v.sums.manual && v.snapshot && level >= 11:
		v.version++
		v.sums.manual = false
		v.sums.scrubs++
		v.sums.running, v.sums.offset, v.sums.lost, v.sums.partial = v.sums.scrubs, 0, 0, false
		if len(v.extentGroups) == 0 {
			v.sums.finish()
		}
	}
	v.sums.manual = v.sums.manual || manual
	return nil
}

func (s *modelIntegrity) finish() {
	s.complete = s.complete || !s.partial
	s.damaged = s.damaged && (s.partial || s.damagedIn == s.running)
	s.last, s.running = s.running, 0
}

func (v *modelVolume) reportScrub(c *metapb.ReportScrubRequest) error {
	switch {
	case v == nil:
		return block.ErrNotFound
	case v.primary == "" || v.generation != c.Generation:
		return block.ErrStale
	case v.sums.running == 0, v.sums.running != c.Scrub.Id, c.Scrub.Offset < v.sums.offset && !c.Done:
		return nil
	}
	s := &v.sums
	if c.Scrub.Lost > s.lost {
		s.damaged, s.damagedIn = true, s.running
	}
	s.offset, s.lost, s.partial = c.Scrub.Offset, c.Scrub.Lost, s.partial || c.Scrub.Partial
	if c.Done {
		s.finish()
	}
	return nil
}

func (v *modelVolume) setChecksums(on bool) {
	if v.sums.off == on {
		v.sums = modelIntegrity{off: !on, scrubs: v.sums.scrubs, last: v.sums.last}
		v.version++
	}
}

func (h modelCorruption) after(time int64) int {
	return len(slices.DeleteFunc(slices.Clone(h.incidents), func(at int64) bool { return at <= time }))
}

func (m *model) recordCorruption(c *metapb.RecordCorruption, now int64) error {
	if _, ok := m.disks[c.DiskId]; !ok {
		return block.ErrNotFound
	}
	h := m.corruption[c.DiskId]
	if h.process != c.Process {
		h.process, h.total = c.Process, 0
	}
	if c.Total > h.total {
		if h.total = c.Total; h.after(c.MergeAfter) == 0 {
			h.incidents = append(h.incidents, now)
		}
		m.corruption[c.DiskId] = h
	}
	return nil
}

func (m *model) drainCorrupting(c *metapb.DrainCorrupting) error {
	d, ok := m.disks[c.DiskId]
	h := m.corruption[c.DiskId]
	switch {
	case !ok:
		return block.ErrNotFound
	case d.drained:
		return nil
	case min(h.after(c.CountAfter), h.after(h.keptAt)) < int(c.Limit):
		return block.ErrPrecondition
	}
	for other, o := range m.corruption {
		for _, v := range m.volumes {
			if o.drained && !v.pending && v.uses(other) {
				return block.ErrPrecondition
			}
		}
	}
	d.drained, h.drained = true, true
	m.disks[c.DiskId], m.corruption[c.DiskId] = d, h
	return nil
}

func (m *model) endDrain(disk string, now int64) {
	if h, ok := m.corruption[disk]; ok && m.disks[disk].drained {
		h.drained, h.keptAt = false, now
		m.corruption[disk] = h
	}
}

func (m *model) describeIntegrity(id string) string {
	s := m.volumes[id].sums
	return fmt.Sprintln("integrity", !s.off, s.complete, s.scrubs, s.running, s.last, s.damaged)
}

func describeIntegrity(view *View, id block.VolumeID) string {
	s := view.Volume(id).Integrity
	return fmt.Sprintln("integrity", view.Map(id).Checksums, s.GetComplete(), s.GetScrubs(), s.GetRunning().GetId(), s.GetLast().GetId(), s.GetDamage() != nil)
}
