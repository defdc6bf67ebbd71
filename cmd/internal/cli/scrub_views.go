package cli

import (
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// Checksums and scrubs as -o json shows them; see app.print for the rules.
type (
	integrityView struct {
		Checksums string     `json:"checksums"`       // on, off, adding or pending
		Scrub     *scrubView `json:"scrub,omitempty"` // running
		LastScrub *scrubView `json:"last_scrub,omitempty"`
	}
	scrubView struct {
		ID         uint64       `json:"id"`
		Manual     bool         `json:"manual"` // an operator started or joined it
		StartedAt  time.Time    `json:"started_at,omitzero"`
		FinishedAt time.Time    `json:"finished_at,omitzero"`
		Done       int64        `json:"done"`     // the part of Total that it has passed
		Total      int64        `json:"total"`    // bytes in allocated extent groups
		Checked    int64        `json:"checked"`  // bytes of data, counted once and without zeros
		Repaired   int64        `json:"repaired"` // blocks, counted per replica
		Lost       int64        `json:"lost"`
		Conflicts  int64        `json:"conflicts"`
		Damaged    []damageView `json:"damaged"` // the first ranges with lost or conflicting blocks
		Partial    bool         `json:"partial"` // some replicas were not verified or compared
	}
	damageView struct {
		Offset int64 `json:"offset"`
		Length int64 `json:"length"`
	}
)

// The states of a volume's checksums.
const (
	checksumsOn      = "on"
	checksumsOff     = "off"
	checksumsAdding  = "adding"  // older data has none until a scrub is complete
	checksumsPending = "pending" // the policy wants them, but a server runs an older release
)

func viewIntegrity(r *metapb.GetVolumeResponse) integrityView {
	state := r.GetVolume().GetIntegrity()
	view := integrityView{checksumsOn, viewScrub(state.GetRunning()), viewScrub(state.GetLast())}
	switch {
	case !r.GetVolume().GetPolicy().WantsChecksums():
		view.Checksums = checksumsOff
	case !r.GetChecksums():
		view.Checksums = checksumsPending
	case !state.GetComplete():
		view.Checksums = checksumsAdding
	}
	return view
}

func viewScrub(s *metapb.Scrub) *scrubView {
	if s == nil {
		return nil
	}
	return &scrubView{
		ID: s.GetId(), Manual: s.GetManual(), StartedAt: unixTime(s.GetStartedAt()), FinishedAt: unixTime(s.GetFinishedAt()),
		Done: s.GetBytesDone(), Total: s.GetBytesTotal(), Checked: s.GetChecked(),
		Repaired: s.GetRepaired(), Lost: s.GetLost(), Conflicts: s.GetConflicts(), Partial: s.GetPartial(),
		Damaged: viewAll(func(r *metapb.ByteRange) damageView { return damageView{r.GetOffset(), r.GetLength()} }, s.GetDamaged()),
	}
}

func (v integrityView) show(t *table) {
	switch v.Checksums {
	case checksumsAdding:
		t.row("checksums", "being added: a complete scrub covers the older data")
	case checksumsPending:
		t.row("checksums", "off until all servers are upgraded")
	default:
		t.row("checksums", v.Checksums)
	}
	if s := v.Scrub; s != nil {
		t.row("scrub", fmt.Sprintf("%d%% done, since %s: %s", percent(s.Done, s.Total), localTime(s.StartedAt), s.findings()))
	}
	if s := v.LastScrub; s != nil {
		t.row("last scrub", localTime(s.FinishedAt)+choose(s.Partial, " (partial)", "")+": "+s.findings())
		s.showDamage(t)
	} else if v.Checksums == checksumsOn {
		t.row("last scrub", "none yet")
	}
}

func (s *scrubView) findings() string {
	text := block.FormatSize(s.Checked) + " checked, "
	if s.Repaired+s.Lost+s.Conflicts == 0 {
		return text + "no damage found"
	}
	return text + fmt.Sprintf("%s repaired, %d lost, %d conflicting", count(s.Repaired, "block"), s.Lost, s.Conflicts)
}

// showDamage prints exact byte offsets, for use with dd and the file system's tools.
func (s *scrubView) showDamage(t *table) {
	unlisted := s.Lost + s.Conflicts
	for _, r := range s.Damaged {
		t.row("damaged", fmt.Sprintf("%d bytes at offset %d", r.Length, r.Offset))
		unlisted -= r.Length / block.ChecksumBlock
	}
	if unlisted > 0 {
		t.row("damaged", count(unlisted, "more block"))
	}
}
