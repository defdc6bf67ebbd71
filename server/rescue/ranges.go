package rescue

import (
	"cmp"
	"slices"
)

// Problem says why a range of a rescued image cannot be trusted.
type Problem string

// The problems; docs/recovery.md#when-the-image-is-not-whole explains each.
const (
	Missing  Problem = "missing"  // no disk has the range; it reads as zeros
	Corrupt  Problem = "corrupt"  // no usable replica has an intact block
	Stale    Problem = "stale"    // it comes from a replica that is known to be outdated
	Unproven Problem = "unproven" // an absent disk or a file system's log may have newer data
	Conflict Problem = "conflict" // replicas that must be equal are not
	// Unfinished covers a whole volume whose restore or import is not known to have finished.
	Unfinished Problem = "unfinished"
)

// Range is a part of a volume that has a problem.
type Range struct {
	Offset  int64   `json:"offset"`
	Length  int64   `json:"length"`
	Problem Problem `json:"problem"`
	Detail  string  `json:"detail"`
}

// maxRanges bounds the memory for scattered damage. Beyond it, the last range of each problem grows
// to cover the later ones, so the list may then include good data but still omits no problem.
const maxRanges = 100_000

// ranges collects the ranges of each problem, which must be added in ascending order.
type ranges map[Problem][]Range

func (r ranges) add(next Range) {
	list := r[next.Problem]
	if len(list) > 0 {
		last := &list[len(list)-1]
		adjoins := last.Offset+last.Length == next.Offset && last.Detail == next.Detail
		if adjoins || len(list) >= maxRanges {
			if !adjoins {
				last.Detail = "too many ranges to list; parts of this one may be intact"
			}
			last.Length = next.Offset + next.Length - last.Offset
			return
		}
	}
	r[next.Problem] = append(list, next)
}

// sorted returns all ranges by offset.
func (r ranges) sorted() (all []Range) {
	for _, list := range r {
		all = append(all, list...)
	}
	slices.SortFunc(all, func(a, b Range) int {
		return cmp.Or(cmp.Compare(a.Offset, b.Offset), cmp.Compare(a.Problem, b.Problem))
	})
	return all
}
