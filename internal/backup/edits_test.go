package backup

import (
	"bytes"
	"slices"
	"strings"
	"testing"
)

func TestEditsCoverOnlyTheBlocksThatDiffer(t *testing.T) {
	// A character stands for a block, and a dot for one of zeros.
	data := func(text string) (p []byte) {
		for _, c := range []byte(text) {
			p = append(p, bytes.Repeat([]byte{c - '.'}, blockSize)...)
		}
		return p
	}
	blocks := func(first, n int64) Range { return Range{chunkSize + first*blockSize, n * blockSize} }
	unit := strings.Repeat(".", holeSize/blockSize)
	for name, c := range map[string]struct {
		old, new            string
		lost, writes, zeros Ranges
		thin, preallocated  int64 // blocks
	}{
		"equal":           {old: unit + "ab", new: unit + "ab"},
		"scattered":       {old: "abcde", new: "xbxxe", writes: Ranges{blocks(0, 1), blocks(2, 2)}, thin: 3, preallocated: 3},
		"over zeros":      {old: "a.", new: "ab", writes: Ranges{blocks(1, 1)}, thin: 1},
		"a few zeros":     {old: "ab", new: "a.", writes: Ranges{blocks(1, 1)}, thin: 1, preallocated: 1},
		"a hole":          {old: unit + "a", new: unit + ".", zeros: Ranges{blocks(0, 17)}, preallocated: 1},
		"lost, and zeros": {old: "a..", new: "a..", lost: Ranges{blocks(1, 1)}, writes: Ranges{blocks(1, 1)}, thin: 1, preallocated: 1},
	} {
		e := edits{offset: chunkSize, old: data(c.old), new: data(c.new), lost: c.lost}
		e.find()
		if !slices.Equal(e.writes, c.writes) || !slices.Equal(e.zeros, c.zeros) || e.space(false) != c.thin*blockSize || e.space(true) != c.preallocated*blockSize {
			t.Errorf("%s: it writes %v and zeroes %v, which takes %d or %d bytes", name, e.writes, e.zeros, e.space(false), e.space(true))
		}
	}
}

// Half of the chunks of 2 TiB take space, in a pattern whose period divides that of the sample.
func TestSampledEstimateIsWithinTheMargin(t *testing.T) {
	const size = 2 << 40
	e, reads := &Estimate{Unit: size, Every: 128}, int64(0)
	for offset := int64(0); offset < size; offset += chunkSize {
		if e.Reads(offset, chunkSize) {
			reads++
			e.Add(offset, offset%(2*chunkSize))
		}
	}
	if miss := e.Bytes[0] - size/2; reads != size/chunkSize/e.Every || max(miss, -miss) > size/100 {
		t.Errorf("after %d reads, the estimate is off by %d bytes", reads, miss)
	}
}
