package backup

import (
	"math/rand/v2"
	"slices"
	"testing"
)

// outcome is what a week of hourly backups costs. Uploads are in units of the changes, and the worst
// restore in units of the volume's data and of its chunks. Indexes are left out.
type outcome struct{ upload, largestUpload, download, requests float64 }

// model applies an upkeep to the index of a full volume, without any data.
func model(u upkeep, clustered bool) (o outcome) {
	const segments, hours = 4, 168
	v, x, random := newVolume(segments*segmentChunks*chunkSize), shardIndex{chunks: table{}}, rand.New(rand.NewPCG(1, 1))
	for slot := range uint32(segments * segmentChunks) {
		x.chunks[slot] = entry{bytes: chunkSize}
	}
	for range hours {
		clear(v.versions)
		changes, uploaded := float64(v.hour(random, clustered)), 0
		for segment := range uint32(segments) {
			uploaded += modelSegment(u, &x, segment, v.versions)
		}
		patched := 0
		for _, p := range x.patches {
			patched += int(p.bytes)
		}
		o.upload += float64(uploaded) / changes / hours
		o.largestUpload = max(o.largestUpload, float64(uploaded)/changes)
		o.download = max(o.download, 1+float64(patched)/float64(v.size))
		o.requests = max(o.requests, 1+float64(len(x.patches))/float64(len(x.chunks)))
	}
	return o
}

func modelSegment(u upkeep, x *shardIndex, segment uint32, written []uint16) (uploaded int) {
	p := &segmentPlan{first: int64(segment) * segmentChunks}
	for n := segment * segmentBlocks; n < (segment+1)*segmentBlocks; n++ {
		if written[n] != 0 {
			p.changes, p.fates[n/chunkBlocks%segmentChunks] = append(p.changes, n), changed
		}
	}
	u.decide(p, *x)
	for blocks := range slices.Chunk(p.patched, maxPatchBlocks) {
		x.addPatch(patch{entry{bytes: uint32(len(blocks) * patchedSize)}, blocks})
	}
	for i, f := range p.fates {
		if f == whole {
			x.setChunk(p.slot(i), entry{bytes: chunkSize})
			uploaded += chunkSize
		}
	}
	return uploaded + len(p.patched)*patchedSize
}

// TestUpkeepModel prints the table in FORMAT.md.
func TestUpkeepModel(t *testing.T) {
	t.Parallel()
	fixed := func(share uint32) upkeep {
		return upkeep{func(int64) uint32 { return share }, defaultUpkeep().leastWeight}
	}
	for _, clustered := range []bool{false, true} {
		chosen := model(defaultUpkeep(), clustered)
		t.Logf("clustered %t, 3/8 to 5/8: %+.2f", clustered, chosen)
		if chosen.upload > 3 || chosen.download > 2 || chosen.requests > 3 {
			t.Error("the upkeep misses its bounds")
		}
		for _, eighths := range []uint32{0, 1, 2, 4, 6} {
			if eighths == 4 || soak() {
				other := model(fixed(eighths*chunkBlocks/8), clustered)
				if t.Logf("clustered %t, %d/8: %+.2f", clustered, eighths, other); eighths == 4 && !clustered && other.largestUpload <= chosen.largestUpload {
					t.Error("the varying share does not flatten the uploads")
				}
			}
		}
	}
}
