package metapb

import "github.com/gabion-storage/gabion/server/block"

// ChangedRanges returns the ranges of a map in the API's form.
func ChangedRanges(m *block.ChangeMap) (list []*ChangedRange) {
	for r := range m.Ranges() {
		list = append(list, &ChangedRange{Offset: r.Offset, Length: r.Length, Zero: r.Change == block.ChangedToZero, Assumed: r.Change == block.AssumeChanged})
	}
	return list
}

// Change returns what is known of the range's blocks.
func (r *ChangedRange) Change() block.Change {
	switch {
	case r.GetAssumed():
		return block.AssumeChanged
	case r.GetZero():
		return block.ChangedToZero
	}
	return block.Changed
}
