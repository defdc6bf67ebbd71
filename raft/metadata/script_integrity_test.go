package metadata

import (
	"fmt"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// integrity sets the command of a script line about scrubs or corruption.
func (s *script) integrity(verb string, a args, c *metapb.Command) {
	number := func(key string) int64 { return int64(a.num(key, 0)) }
	switch verb {
	case "scrub":
		c.Kind = &metapb.Command_StartScrub{StartScrub: &metapb.StartScrub{VolumeId: a.id(0), Manual: a.flag("manual")}}
	case "cancel-scrub":
		c.Kind = &metapb.Command_CancelScrub{CancelScrub: &metapb.CancelScrub{VolumeId: a.id(0), Id: uint64(number("id"))}}
	case "report": // report v1 id=1 [offset=1GiB] [lost=2] [ranges=40] [partial] [done]
		scrub := &metapb.Scrub{Id: uint64(number("id")), Offset: a.size("offset", "0"), Lost: number("lost"), Conflicts: number("conflicts"), Partial: a.flag("partial"),
			Damaged: slices.Repeat([]*metapb.ByteRange{{Offset: 8192, Length: 4096}}, a.num("ranges", 0))}
		generation := a.num("generation", int(s.View().Grant(volumeID(a.id(0))).GetGeneration()))
		c.Kind = &metapb.Command_ReportScrub{ReportScrub: &metapb.ReportScrubRequest{VolumeId: a.id(0), Generation: uint64(generation), Scrub: scrub, Done: a.flag("done")}}
	case "corrupt":
		c.Kind = &metapb.Command_RecordCorruption{RecordCorruption: &metapb.RecordCorruption{
			DiskId: a.id(0), Process: "p1", Total: uint64(number("total")), MergeAfter: c.Time, Limit: 2}}
	}
}

func (s *script) showIntegrity() string {
	var b strings.Builder
	for _, v := range s.View().Volumes(Position{}, 0) {
		state := v.Integrity
		fmt.Fprintf(&b, "%s version %d, checksums %t, complete %t", v.Id, v.Version, s.View().Map(volumeID(v.Id)).Checksums, state.GetComplete())
		if r := state.GetRunning(); r != nil {
			fmt.Fprintf(&b, ", scrub %d at %s of %s with %d ranges, manual %t", r.Id, size(r.BytesDone), size(r.BytesTotal), len(r.Damaged), r.Manual)
		}
		if d := state.GetDamage(); d != nil {
			fmt.Fprintf(&b, ", damage %q", d.Message)
		}
		b.WriteByte('\n')
	}
	return b.String()
}
