package meter

import (
	"slices"

	"github.com/gabion-storage/gabion/server/block"
)

// maxRuns bounds the extent groups that a Space lists, and so its size in a heartbeat.
const maxRuns = 4096

// Space is the space of one image, in bytes. It is immutable.
type Space struct {
	Exclusive int64 // in blocks that no other file shares
	Charged   int64 // Exclusive, plus an equal part of each block that it shares with relatives
	// Runs divides Charged among the extent groups with data, in ascending order. It is empty if
	// they are unknown or too many.
	Runs []RunSpace
}

// RunSpace is the part of an image's charge that lies in one extent group.
type RunSpace struct {
	Run     block.RunIndex
	Charged int64
}

// Equal reports whether two Spaces, which may be nil, have the same figures.
func (s *Space) Equal(o *Space) bool {
	return s == o || s != nil && o != nil && s.Exclusive == o.Exclusive && s.Charged == o.Charged && slices.Equal(s.Runs, o.Runs)
}

// tally is what a scan found in an image's extent map. Its Runs end with the first beyond maxRuns.
type tally struct {
	Space
	mapped int64 // shared or not
	// The family shares blocks with another file, such as a deleted image or an unfinished clone.
	// That can end without a change to any image.
	sharedElsewhere bool
}

// enter makes run the extent group that charge adds to.
func (t *tally) enter(run block.RunIndex) {
	if n := len(t.Runs); n == 0 || n <= maxRuns && t.Runs[n-1].Run != run {
		t.Runs = append(t.Runs, RunSpace{Run: run})
	}
}

func (t *tally) charge(bytes int64) {
	t.Charged += bytes
	t.Runs[len(t.Runs)-1].Charged += bytes
}

// space returns the Space of the image now that it has so many bytes allocated. Those that the map
// lacked are exclusive: copy-on-write reservations, the map's own blocks, and writes since the scan.
func (t *tally) space(allocated int64) *Space {
	unmapped := max(0, allocated-t.mapped)
	s := &Space{Exclusive: min(t.Exclusive+unmapped, allocated), Charged: min(t.Charged+unmapped, allocated)}
	if len(t.Runs) > maxRuns || t.Charged == 0 {
		return s
	}
	s.Runs = slices.Clone(t.Runs)
	scale, left := float64(s.Charged)/float64(t.Charged), s.Charged
	for i, r := range s.Runs {
		s.Runs[i].Charged = min(left, int64(float64(r.Charged)*scale))
		left -= s.Runs[i].Charged
	}
	s.Runs[0].Charged += left
	return s
}
