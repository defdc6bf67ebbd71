package repair

import (
	"context"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/primary/repair/internal/vote"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

const (
	checkBlock = block.ChecksumBlock
	// fillGap is the longest run of equal blocks, in bytes, that a fill includes to save a call.
	fillGap = 64 << 10
	// planBatches is the number of batches of a plan. The verdicts come first.
	planBatches = 4
)

// checkPlan is the work of one step of a check. Positions are relative to the step's start.
type checkPlan struct {
	*Checker
	batches   [][]Call
	outcome   core.CheckResult // if all calls succeed
	resolving bool             // the current batch has the verdicts
	resolved  bool             // the verdicts were carried out
	filled    []*int64         // bytes written by each fill

	winners         [block.MaxFill / checkBlock]int // an index into replicas, or vote.None
	data            block.BlockSet                  // the winner is not zeros
	lost, conflicts block.BlockSet
	verdicts        [][]block.Verdict // by replica
	wrong           []block.BlockSet  // by replica: the blocks to write
}

// plan decides every block of an inspected step.
func (k *Checker) plan() *checkPlan {
	p := &checkPlan{Checker: k, verdicts: make([][]block.Verdict, len(k.replicas)), wrong: make([]block.BlockSet, len(k.replicas))}
	blocks := make([]block.Inspected, len(k.replicas))
	for at := int64(0); at < k.end-k.off; at += checkBlock {
		if k.skip.Has(at) {
			continue
		}
		for i := range blocks {
			blocks[i] = k.found[i][at/checkBlock]
		}
		if k.Tentative && !blocks[0].Condition.Readable() {
			k.result.Stopped = true
			return p
		}
		o := vote.Decide(blocks, vote.Rules{Sources: len(k.Sources), Equal: k.Equal, Preferred: k.Preferred})
		if i := slices.Index(k.Sources, k.Leaving); o.Conflict && i >= 0 && blocks[i].Condition.Readable() {
			o.Winner = i
		}
		if p.winners[at/checkBlock] = o.Winner; o.Winner == vote.None {
			p.planLoss(at, blocks)
		} else {
			p.planWin(at, blocks, o)
		}
	}
	if k.Sequence == 0 && slices.ContainsFunc(p.wrong, func(s block.BlockSet) bool { return !s.Empty() }) {
		k.result.Stopped = true
		return p
	}
	writes := p.writes() // first, because it may add blocks to read
	p.batches = [][]Call{p.resolutions(), p.reads(), writes, p.stores()}
	return p
}

func (p *checkPlan) isTarget(i int) bool { return slices.Contains(p.Targets, p.replicas[i]) }

func (p *checkPlan) addVerdict(i int, kind block.VerdictKind, at int64, sum uint32) {
	p.verdicts[i] = append(p.verdicts[i], block.Verdict{Kind: kind, Offset: p.off + at, Sum: sum})
}

func (p *checkPlan) note(event string, disk block.DiskID, at int64) {
	p.outcome.Findings = core.AddFinding(p.outcome.Findings, core.Finding{Type: event, Disk: disk, Blocks: 1, First: p.off + at})
}

// planWin plans a block that some replica has.
func (p *checkPlan) planWin(at int64, blocks []block.Inspected, o vote.Outcome) {
	winner := blocks[o.Winner]
	if winner.Hash != 0 {
		p.data.Add(at)
	}
	if o.Conflict && !p.Resync { // a resync must copy some version
		p.planConflict(at, blocks)
		return
	}
	if o.Unconfirmed {
		p.note(core.EventBlocksUnverified, p.replicas[o.Winner].Disk, at)
	}
	for i, b := range blocks {
		switch {
		case !p.isTarget(i):
			p.planSource(i, at, b, winner, o)
		case matches(b, winner):
			p.planKeep(i, at, b, winner)
		case !p.Cautious || !b.Condition.Readable():
			p.planReplace(i, at, b, winner, o)
		}
	}
}

// planSource plans the block of a source that is not a target. Its data is left to another check.
func (p *checkPlan) planSource(i int, at int64, b, winner block.Inspected, o vote.Outcome) {
	if !b.Condition.Readable() || p.Equal && !matches(b, winner) {
		p.outcome.SourceDamaged = true
	}
	if i == o.Winner && !b.Condition.Readable() {
		p.addVerdict(i, block.Vouch, at, b.Sum)
	} else if p.overruled(i, b, o) {
		p.outvote(i, at)
	}
}

// matches reports whether a block has the winner's content.
func matches(b, winner block.Inspected) bool {
	return b.Hash == winner.Hash && b.Condition != block.Unreadable
}

// planKeep plans a target's block that has the winner's content, but may lack its checksum.
func (p *checkPlan) planKeep(i int, at int64, b, winner block.Inspected) {
	if p.All {
		p.wrong[i].Add(at)
	}
	switch {
	case b.Condition.Bad():
		p.note(core.EventBlocksRepaired, p.replicas[i].Disk, at)
	case b.Condition == block.Uncovered:
		p.note(core.EventChecksumsRebuilt, p.replicas[i].Disk, at)
	}
	// Data without checksums gains them only from a comparison of all sources.
	adopts := winner.Condition != block.Unchecked || p.Equal && !p.Resync
	if b.Condition != block.Good && (b.Condition != block.Unchecked || adopts) {
		p.addVerdict(i, block.Vouch, at, b.Sum)
	}
}

// planReplace overwrites a target's block with the winner, after saving it if it may be right.
func (p *checkPlan) planReplace(i int, at int64, b, winner block.Inspected, o vote.Outcome) {
	p.wrong[i].Add(at)
	source := i < len(p.Sources)
	outvoted := o.Voted && source && !b.Condition.Bad() &&
		(b.Condition == block.Good || b.Condition == block.Unchecked || winner.Condition != block.Good)
	switch {
	case outvoted, p.overruled(i, b, o):
		p.outvote(i, at)
	case b.Condition.Bad(), b.Condition == block.Uncovered && p.Equal && source:
		p.note(core.EventBlocksRepaired, p.replicas[i].Disk, at)
		if b.Expects && b.Expected == winner.Sum {
			p.outcome.Proven++
		}
	case b.Condition == block.Uncovered:
		p.note(core.EventChecksumsRebuilt, p.replicas[i].Disk, at)
	}
}

// overruled reports whether a source's block loses to a replica that is not in sync. The checksum
// that chose the winner may be the outdated part.
func (p *checkPlan) overruled(i int, b block.Inspected, o vote.Outcome) bool {
	return i < len(p.Sources) && o.Winner >= len(p.Sources) && b.Condition != block.Unreadable
}

func (p *checkPlan) outvote(i int, at int64) {
	p.addVerdict(i, block.Save, at, 0)
	p.note(core.EventBlocksOutvoted, p.replicas[i].Disk, at)
}

// planConflict saves every version of a block and changes none.
func (p *checkPlan) planConflict(at int64, blocks []block.Inspected) {
	p.conflicts.Add(at)
	p.note(core.EventReplicasDisagree, block.DiskID{}, at)
	for i, b := range blocks[:len(p.Sources)] {
		if p.isTarget(i) && !b.Condition.Bad() {
			p.addVerdict(i, block.Save, at, 0)
		}
	}
}

// planLoss plans a block that no replica has.
func (p *checkPlan) planLoss(at int64, blocks []block.Inspected) {
	p.lost.Add(at)
	sources := blocks[:len(p.Sources)]
	kind, sum := block.CondemnBlind, uint32(0)
	if i := slices.IndexFunc(sources, func(b block.Inspected) bool { return b.Expects }); i >= 0 {
		kind, sum = block.Condemn, sources[i].Expected
	}
	// A device error may pass. A corrupt block is condemned anyway, which leaves its data alone.
	pending := slices.ContainsFunc(sources, func(b block.Inspected) bool { return b.Condition == block.Unreadable }) &&
		(!p.GiveUp || p.blind)
	p.outcome.Unreadable = p.outcome.Unreadable || pending
	known := slices.ContainsFunc(sources, func(b block.Inspected) bool { return b.Condition == block.Condemned })
	condemns := false
	for i, b := range blocks {
		switch {
		case b.Condition == block.Condemned, pending && b.Condition != block.Corrupt:
		case i >= len(p.Sources) && sum == 0: // the zeros of an empty target would match
			p.addVerdict(i, block.CondemnBlind, at, 0)
			condemns = true
		case p.isTarget(i):
			p.addVerdict(i, kind, at, sum)
			condemns = true
		default:
			p.outcome.SourceDamaged = p.outcome.SourceDamaged || b.Condition != block.Unreadable
		}
	}
	if !known && (condemns && !p.outcome.SourceDamaged || pending && !p.blind && !p.Resync) {
		p.note(core.EventBlocksLost, block.DiskID{}, at)
	}
}

func (p *checkPlan) resolutions() (calls []Call) {
	for i, verdicts := range p.verdicts {
		if len(verdicts) > 0 {
			calls = append(calls, callOn(p.replicas[i], Resolves, func(ctx context.Context, v replicaio.Replica) error {
				return v.Resolve(ctx, p.generation, verdicts)
			}))
		}
	}
	return calls
}

// stores returns the calls that make the verdicts of this and earlier checks durable.
func (p *checkPlan) stores() (calls []Call) {
	if !p.Store {
		return nil
	}
	for _, rep := range p.Targets {
		calls = append(calls, callOn(rep, Resolves, func(ctx context.Context, v replicaio.Replica) error {
			return v.Resolve(ctx, p.generation, nil)
		}))
	}
	return calls
}

// writes returns the calls that copy the winners from the buffer.
func (p *checkPlan) writes() (calls []Call) {
	for i, rep := range p.replicas {
		if p.Resync {
			calls = append(calls, p.fills(rep, &p.wrong[i])...)
			continue
		}
		zeros := p.wrong[i].Without(p.data)
		for start, end := range zeros.Ranges() {
			calls = append(calls, p.write(rep, start, end, true))
		}
		for start, end := range p.wrong[i].Without(zeros).Ranges() {
			calls = append(calls, p.write(rep, start, end, false))
			p.outcome.Copied += end - start
		}
	}
	return calls
}

// fills returns the calls that copy some blocks to a target that is not in sync.
func (p *checkPlan) fills(rep *core.Replica, blocks *block.BlockSet) (calls []Call) {
	add := func(start, end int64, skip block.BlockSet) {
		written := new(int64)
		p.filled = append(p.filled, written)
		calls = append(calls, p.fill(rep, start, end, skip, p.onlyZeros(start, end), written))
	}
	switch length := p.end - p.off; {
	case blocks.Empty():
	// A link offers only whole ranges by their checksums. That makes the target read its data again.
	case p.skip.Empty() && p.data.Without(*blocks).Empty():
		p.bridge(blocks)
		for start, end := range blocks.Ranges() {
			add(start, end, block.BlockSet{})
		}
	default:
		add(0, length, block.BlocksBetween(0, length).Without(*blocks))
		if p.skip.Empty() {
			p.bridge(blocks) // for the reads
		}
	}
	return calls
}

// bridge adds to a set the short gaps that the first source can supply.
func (p *checkPlan) bridge(blocks *block.BlockSet) {
	for start, end := range blocks.Spans(fillGap) {
		for at := start; at < end; at += checkBlock {
			if p.winners[at/checkBlock] == 0 {
				blocks.Add(at)
			}
		}
	}
}

func (p *checkPlan) onlyZeros(start, end int64) bool {
	all := block.BlocksBetween(start, end)
	return all.Without(p.data) == all
}

// reads returns the calls that fill the buffer with the winners that some replica needs.
func (p *checkPlan) reads() (calls []Call) {
	for i, rep := range p.replicas {
		if i == 0 && p.fetched {
			continue
		}
		var supplies block.BlockSet
		for at := int64(0); at < p.end-p.off; at += checkBlock {
			if p.winners[at/checkBlock] == i && slices.ContainsFunc(p.wrong, func(s block.BlockSet) bool { return s.Has(at) }) {
				supplies.Add(at)
			}
		}
		for start, end := range supplies.Ranges() {
			if p.onlyZeros(start, end) {
				clear(p.buffer[start:end])
			} else {
				calls = append(calls, p.read(rep, start, end))
			}
		}
	}
	return calls
}

// refusedBy notes that a replica has not taken its verdicts, and so has accepted no block.
func (p *checkPlan) refusedBy(rep *core.Replica) {
	p.outcome.Findings = slices.DeleteFunc(p.outcome.Findings, func(f core.Finding) bool {
		return f.Type == core.EventBlocksUnverified && f.Disk == rep.Disk
	})
}

// addFailedTo adds the findings of a failed step that a retry may not make again.
func (p *checkPlan) addFailedTo(r *core.CheckResult) {
	for _, f := range p.outcome.Findings {
		if f.Type == core.EventBlocksOutvoted && p.resolved || f.Type == core.EventBlocksLost || f.Type == core.EventBlocksUnverified {
			r.Findings = core.AddFinding(r.Findings, f)
		}
	}
}

// addTo adds a completed step to the result of its check.
func (p *checkPlan) addTo(r *core.CheckResult) {
	r.Checked += p.data.Bytes()
	r.Copied += p.outcome.Copied
	r.Proven += p.outcome.Proven
	for _, written := range p.filled {
		r.Copied += *written
	}
	r.Unreadable = r.Unreadable || p.outcome.Unreadable
	r.SourceDamaged = r.SourceDamaged || p.outcome.SourceDamaged
	r.Lost, r.Conflicts = p.appendRanges(r.Lost, p.lost), p.appendRanges(r.Conflicts, p.conflicts)
	for _, f := range p.outcome.Findings {
		r.Findings = core.AddFinding(r.Findings, f)
	}
}

func (p *checkPlan) appendRanges(list []block.Range, blocks block.BlockSet) []block.Range {
	for start, end := range blocks.Ranges() {
		list = append(list, block.Range{Offset: p.off + start, Length: end - start})
	}
	return list
}
