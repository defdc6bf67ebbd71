// Package vote decides which replica has the right content of a block. See server/primary/CHECKS.md.
package vote

import (
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// Rules describe the replicas of a block.
type Rules struct {
	Sources int  // the first so many replicas vote, and are in order of preference
	Equal   bool // the sources should be identical
	// Preferred means that the first source has content that the others must take if possible.
	Preferred bool
}

// None is the Winner of a lost block.
const None = -1

// Outcome is the decision about a block.
type Outcome struct {
	Winner int // an index into the replicas, or None
	// Voted means that only a vote has rejected the sources that differ and are not known to be bad.
	Voted bool
	// Conflict means that the sources differ without a majority. Winner is then the one that another
	// replica agrees with, or else the preferred one.
	Conflict bool
	// Unconfirmed means that the winner is suspect, and that no other replica has its content. It may
	// be a recent write, or damage.
	Unconfirmed bool
}

// Decide chooses among the replicas of a block.
func Decide(replicas []block.Inspected, r Rules) Outcome {
	sources := replicas[:r.Sources]
	first := slices.IndexFunc(sources, served)
	switch {
	case !r.Equal && r.Preferred && sources[0].Condition.Readable():
		return Outcome{Winner: 0}
	case !r.Equal && first != None:
		return Outcome{Winner: first}
	case first != None:
		return amongServed(sources, replicas[r.Sources:], first)
	}
	if match := expected(replicas, sources); match != None {
		return Outcome{Winner: match}
	}
	winner := amongUnverified(sources, r)
	return Outcome{Winner: winner, Unconfirmed: winner != None && sources[winner].Condition == block.Suspect && !shared(replicas, winner, r)}
}

// shared reports whether another replica has the content of a source. As in expected, zeros count
// only on a source.
func shared(replicas []block.Inspected, source int, r Rules) bool {
	for n, b := range replicas {
		if n != source && b.Condition != block.Unreadable && b.Hash == replicas[source].Hash && (n < r.Sources || b.Hash != 0) {
			return true
		}
	}
	return false
}

// served reports whether a block is as trustworthy as its replica can make it.
func served(b block.Inspected) bool {
	return b.Condition == block.Good || b.Condition == block.Unchecked
}

func good(b block.Inspected) bool { return b.Condition == block.Good }

func intact(b block.Inspected) bool { return !b.Condition.Bad() }

func amongServed(sources, others []block.Inspected, first int) Outcome {
	votes := served
	if !slices.ContainsFunc(sources, good) { // a block that has lost its checksum is no worse
		votes = intact
	}
	if winner := majority(sources, votes); winner != None {
		return Outcome{Winner: winner, Voted: true}
	}
	if seconded := slices.IndexFunc(sources, func(b block.Inspected) bool {
		return served(b) && slices.ContainsFunc(others, func(o block.Inspected) bool { return served(o) && o.Hash == b.Hash && o.Hash != 0 })
	}); seconded != None {
		first = seconded
	}
	return Outcome{Winner: first, Voted: true, Conflict: true}
}

func amongUnverified(sources []block.Inspected, r Rules) int {
	plausible := slices.IndexFunc(sources, func(b block.Inspected) bool { return b.Condition == block.Plausible })
	switch {
	case r.Equal && slices.ContainsFunc(sources, func(b block.Inspected) bool { return b.Expects }):
		return None
	case slices.ContainsFunc(sources, func(b block.Inspected) bool { return b.Condition == block.Condemned }):
		return plausible // the others may only have lost the same verdict
	case !r.Equal && r.Preferred && intact(sources[0]):
		return 0
	}
	if winner := majority(sources, intact); winner != None {
		return winner
	}
	if plausible != None || r.Equal {
		return plausible
	}
	return slices.IndexFunc(sources, intact)
}

// majority returns the first voter whose content more than half of the voters have, or None.
func majority(sources []block.Inspected, votes func(block.Inspected) bool) int {
	for n, candidate := range sources {
		lead := 0
		for _, b := range sources {
			switch {
			case !votes(b):
			case b.Hash == candidate.Hash:
				lead++
			default:
				lead--
			}
		}
		if votes(candidate) && lead > 0 {
			return n
		}
	}
	return None
}

// expected returns a replica whose content has the checksum that a bad source expects, or None.
// Zeros count only on a source, because any other replica has them until it is filled.
func expected(replicas, sources []block.Inspected) int {
	for n, b := range replicas {
		if b.Condition != block.Unreadable && (n < len(sources) || b.Hash != 0) &&
			slices.ContainsFunc(sources, func(bad block.Inspected) bool { return bad.Expects && bad.Expected == b.Sum }) {
			return n
		}
	}
	return None
}
