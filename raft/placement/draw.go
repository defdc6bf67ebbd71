package placement

import (
	"encoding/binary"
	"math"

	"github.com/gabion-storage/gabion/internal/block"
)

// loadTolerance is the fraction of their capacity by which disks may differ and count as equally
// loaded. Without it, all small volumes would go to the one emptiest disk.
const loadTolerance = 0.01

// draw takes the less loaded of two disks drawn with weights.
func (p *placer) draw(from []*candidate, group block.GroupIndex, replica int) *candidate {
	seed := mix(binary.BigEndian.Uint64(p.q.Volume.UUID[:8]) ^
		mix(binary.BigEndian.Uint64(p.q.Volume.UUID[8:])^mix(uint64(group)<<8|uint64(replica))))
	var first, second *candidate
	best, next := math.Inf(-1), math.Inf(-1)
	for _, d := range from {
		// With u uniform in (0, 1), the largest ln(u)/weight is d's with a probability in proportion to its weight.
		u := (float64(mix(seed^d.hash)>>11) + 0.5) / (1 << 53)
		switch score := math.Log(u) / d.available; {
		case score > best:
			first, second, best, next = d, first, score, best
		case score > next:
			second, next = d, score
		}
	}
	if second != nil && second.load < first.load {
		return second
	}
	return first
}

// gather replaces a drawn disk that is new to the volume with one of the volume's disks on the same
// node, if that is about as empty. Each extra disk costs the volume a connection, and a command
// whenever it fails or returns. The balance between nodes is unaffected.
func gather(from []*candidate, drawn *candidate) *candidate {
	best := drawn
	for _, d := range from {
		if d.node == drawn.node && d.hasRecord && !drawn.hasRecord && d.share() >= drawn.share()-loadTolerance &&
			(best == drawn || d.share() > best.share()) {
			best = d
		}
	}
	return best
}

// mix is the finalizer of SplitMix64: every bit of x moves every bit of the result.
func mix(x uint64) uint64 {
	x += 0x9e3779b97f4a7c15
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}

func mixString(s string) uint64 {
	h := uint64(len(s))
	for i := range len(s) {
		h = mix(h ^ uint64(s[i]))
	}
	return h
}
