package chain

import (
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// Damage is a set of blocks that need a repair.
type Damage struct {
	Ranges
	// Mismatch means that some were read but failed verification. A read error, unlike that, may pass.
	Mismatch bool
}

// add skips suspect blocks, which any crash leaves, and condemned ones, which a primary has reported.
func (d *Damage) add(r Range, c block.Condition) {
	if c == block.Uncovered || c == block.Corrupt || c == block.Unreadable {
		d.Add(r)
		d.Mismatch = d.Mismatch || c != block.Unreadable
	}
}

// DamageIn returns the damage among a set of blocks that were read.
func DamageIn(b Blocks, set Ranges) (d Damage) {
	for off := range set.Blocks {
		_, found := b.At(off)
		d.add(blockAt(off), found.Condition)
	}
	return d
}

// reportBad reports the bad ones among entries of the layer, for all snapshots that read through it.
func (l *Layer) reportBad(list entries) {
	var d, ofMask Damage
	for _, e := range list {
		if c := e.Found().Condition; !c.Readable() {
			d.add(e.Clip(wholeVolume), c)
			ofMask.add(e.Shift(-maskOffset).Clip(wholeVolume), c)
		}
	}
	if len(d.Ranges)+len(ofMask.Ranges) == 0 {
		return
	}
	l.report(ofMask)
	all := l.chain.current()
	for _, m := range all[:1+slices.IndexFunc(all, func(m member) bool { return m.Layer == l })] {
		if !m.deleted {
			m.report(d)
		}
	}
}

func (l *Layer) report(d Damage) {
	if damaged := l.chain.dir.Damaged; damaged != nil && len(d.Ranges) > 0 {
		damaged(l.Volume, d)
	}
}
