package backup

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// edit makes a few writes and trims of all sizes in two places: across the end of the first
// segment, and at the volume's short last block.
func (v *volume) edit(random *rand.Rand) {
	for range random.IntN(12) {
		first := segmentBlocks - 3*chunkBlocks + random.IntN(len(v.versions)-segmentBlocks+3*chunkBlocks)
		if random.IntN(10) == 0 {
			first = len(v.versions) - 1
		}
		if count := 1 + random.IntN(1<<random.IntN(10)); random.IntN(5) == 0 {
			v.trim(first, count)
		} else {
			v.write(first, count)
		}
	}
}

// checkBounds checks the rules of the upkeep on a backup's first shard.
func checkBounds(t *testing.T, r *Repository, b Backup) (patches int) {
	t.Helper()
	k := testkit.Must(r.loadFinished(t.Context(), b.ID))
	root := testkit.Must(r.readRoot(t.Context(), k.id.group, *k.Root, k.Size))
	if len(root) == 0 {
		return 0
	}
	x := testkit.Must(r.readShard(t.Context(), k.id.group, 0, root[0].ref, k.Size))
	var spare [shardSegments]int64
	patched := blocksOf(x.patches)
	for slot, e := range x.chunks {
		if spare[slot/segmentChunks] += int64(e.bytes); 8*len(inChunk(patched, slot)) > 5*int(blocksIn(e.bytes)) {
			t.Fatalf("%d blocks of chunk %d are patched", len(inChunk(patched, slot)), slot)
		}
	}
	for _, p := range x.patches {
		if spare[p.segment()] -= r.upkeep.weight(p); spare[p.segment()] < 0 {
			t.Fatalf("the patches of segment %d outweigh its chunks", p.segment())
		}
	}
	return len(x.patches)
}

// interrupted backs up a new snapshot with processes that are killed, and that learn the changes
// with different precision.
func (v *volume) interrupted(g *rig, random *rand.Rand) Backup {
	s := v.snapshot()
	for limit := 60; ; limit *= 2 {
		v.incomparable, v.coarse = random.IntN(20) == 0, random.IntN(20) == 0
		r := g.process(atRequest(random.IntN(limit), new(bool), func(apply func()) error { return kill(g, apply) }))
		if b, err := r.Create(g.t.Context(), s, v, CreateOptions{}); !errors.Is(err, errInjected) {
			testkit.Check(g.t, err)
			return b
		}
	}
}

func TestRandomHistories(t *testing.T) {
	t.Parallel()
	seeds, patches := uint64(4), 0
	if soak() {
		seeds = 100
	}
	for seed := *firstSeed; seed < *firstSeed+seeds; seed++ {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) { // repeat it with -seed
			g, v, random := newRig(t, nil), newVolume((segmentChunks+3)*chunkSize+5000), rand.New(rand.NewPCG(seed, 0))
			g.template.workers, g.template.upkeep.leastWeight = 1+random.IntN(4), chunkSize>>(1+random.IntN(3))
			r, standby := g.process(nil), newReplica(v.size)
			v.write(segmentBlocks-3*chunkBlocks, 6*chunkBlocks)
			var kept []Backup
			for applied := ""; len(v.snapshots) < 25; {
				v.edit(random)
				b := v.interrupted(g, random)
				kept, patches = append(kept, b), patches+checkBounds(t, r, b)
				if to := kept[random.IntN(len(kept))]; random.IntN(2) == 0 {
					testkit.Check(t, r.Update(t.Context(), to.ID, standby, UpdateOptions{Base: applied}))
					standby.expect(t, v.imageOf(to.SnapshotID))
					applied = to.ID
				}
				if i := random.IntN(len(kept)); random.IntN(3) > 0 {
					g.delete(kept[i].ID)
					kept = slices.Delete(kept, i, i+1)
				}
			}
			for _, b := range kept {
				v.expectRestore(t, r, b)
			}
			g.deleteAll()
		})
	}
	if patches == 0 {
		t.Error("no backup had a patch")
	}
}

// patchedTwice returns the last backup of four chunks, whose second patch replaces a part of its first.
func patchedTwice(g *rig) (v *volume, b Backup, objects [3][]string) {
	v = newVolume(4 * chunkSize)
	for i, writes := range [][][2]int{{{0, 4 * chunkBlocks}}, {{1, 3}, {600, 1}}, {{2, 1}, {300, 2}}} {
		for _, w := range writes {
			v.write(w[0], w[1])
		}
		b = v.backUp(g.t, g.process(nil))
		for _, key := range g.keys(groupOf("volume").dir(0) + b.ID[9:]) {
			if len(g.objects[key]) > blockSize { // no index
				objects[i] = append(objects[i], key)
			}
		}
	}
	return v, b, objects
}

func blockRange(first, count int64) Range { return Range{first * blockSize, count * blockSize} }

func TestADamagedObjectCostsOnlyItsOwnBlocks(t *testing.T) {
	g := newRig(t, nil)
	v, b, objects := patchedTwice(g)
	chunk := make([]byte, chunkSize)
	testkit.Check(t, v.imageOf("0").ReadAt(t.Context(), chunk, 0))
	firstChunk := objects[0][slices.IndexFunc(objects[0], func(key string) bool {
		return strings.HasSuffix(key, fmt.Sprintf("%x", g.template.codec.digest(trimZeros(chunk))))
	})]
	for key, want := range map[string]Ranges{
		firstChunk:    {blockRange(0, 1), blockRange(4, chunkBlocks-4)},
		objects[1][0]: {blockRange(1, 1), blockRange(3, 1), blockRange(600, 1)},
		objects[2][0]: {blockRange(2, 1), blockRange(300, 2)},
	} {
		g, got := g.fork(), newReplica(v.size)
		flip(g.memory, key)
		r := g.process(nil)
		report, err := r.Verify(t.Context(), b.ID, nil)
		if expectError(t, err, block.ErrCorrupt, key); report.Damaged != 1 || report.Damage[0].Lost != want.bytes() || report.Bytes != v.size-want.bytes() {
			t.Errorf("the report is %+v, want %v", report, want)
		}
		err = r.Restore(t.Context(), b.ID, got, RestoreOptions{AllowIncomplete: true})
		if got.expect(t, v.image, want...); !slices.Equal(MissingIn(err), want) {
			t.Errorf("the restore lacks %#v, want %#v", MissingIn(err), want)
		}
		mirror := newReplica(v.size)
		expectError(t, r.Update(t.Context(), b.ID, mirror, UpdateOptions{}), block.ErrCorrupt, key)
		expectError(t, r.Estimate(t.Context(), b.ID, nil, UpdateOptions{}, &Estimate{Unit: shardSize, Every: 1}), block.ErrCorrupt, key)
	}
}

func TestUpdateTouchesOnlyPatchedBlocks(t *testing.T) {
	g := newRig(t, nil)
	v, b, _ := patchedTwice(g)
	mirror, r := newReplica(v.size), g.process(nil)
	testkit.Check(t, r.Restore(t.Context(), b.Base, mirror, RestoreOptions{}))
	for name, c := range map[string]struct {
		base  string
		every int64
	}{"the bound": {b.Base, 0}, "a reading": {b.Base, 1}, "a reading without a base": {"", 1}} {
		e := &Estimate{Unit: shardSize, Every: c.every}
		if testkit.Check(t, r.Estimate(t.Context(), b.ID, mirror, UpdateOptions{Base: c.base}, e)); e.Bytes[0] != 3*blockSize {
			t.Errorf("%s is %d bytes", name, e.Bytes[0])
		}
	}
	mirror.read, mirror.written = 0, 0
	testkit.Check(t, r.Update(t.Context(), b.ID, mirror, UpdateOptions{Base: b.Base}))
	if mirror.expect(t, v.image); mirror.read != 3*blockSize || mirror.written != 3*blockSize {
		t.Errorf("it read %d bytes, and wrote %d", mirror.read, mirror.written)
	}
}

// Retention may delete the backup that a standby has applied last.
func TestUpdateFromADeletedBase(t *testing.T) {
	g := newRig(t, nil)
	v, b, _ := patchedTwice(g)
	mirror, r := newReplica(v.size), g.process(nil)
	testkit.Check(t, r.Restore(t.Context(), b.Base, mirror, RestoreOptions{}))
	testkit.Must(r.Delete(t.Context(), b.Base, nil))
	mirror.written = 0
	testkit.Check(t, r.Update(t.Context(), b.ID, mirror, UpdateOptions{Base: b.Base}))
	if mirror.expect(t, v.image); mirror.written != 3*blockSize {
		t.Errorf("it wrote %d bytes", mirror.written)
	}
}

func TestMergingPatchesKeepsABlockThatTheVolumeHasLost(t *testing.T) {
	g := newRig(t, nil)
	v, _, _ := patchedTwice(g)
	r := g.process(nil)
	r.upkeep.leastWeight = 2 * chunkSize // a third patch exceeds the budget
	v.write(900, 1)
	v.lost = Ranges{blockRange(600, 1)}
	b := v.backUp(t, r)
	if v.expectRestore(t, r, b); b.Read != 7*blockSize {
		t.Errorf("the backup read %d bytes, so it merged nothing", b.Read)
	}
	v.write(600, 1)
	_, err := r.Create(t.Context(), v.snapshot(), v, CreateOptions{})
	expectError(t, err, block.ErrIO, "--allow-incomplete")
}

// One process patches a chunk of the base, and the other replaces it. Whichever manifest remains must
// be whole after the base's deletion.
func TestTwoProcessesBuildDifferentIndexes(t *testing.T) {
	t.Parallel()
	g := newRig(t, nil)
	base := g.create(0)
	everyRequest(g, freeze(func(g *rig) {
		source := sourceOf(1)
		source.incomparable = true
		testkit.Must(g.process(nil).Create(context.Background(), snapshotOf(1), source, CreateOptions{}))
		g.delete(base.ID)
	}), func(g *rig, h hook) {
		b, err := create(g.process(h), 1)
		testkit.Check(t, err)
		g.check(b.ID)
	})
}

// The late process replaces the manifest after a successor has built on the other index.
func TestCollectionReadsASuccessorOfAReplacedIndex(t *testing.T) {
	g := newRig(t, nil)
	first := g.create(0)
	var late func()
	whole := &sparseSource{history: history(), n: 1, incomparable: true}
	second := testkit.Must(g.process(func(verb, key string, apply func()) error {
		if verb == "put" && strings.HasSuffix(key, manifestRecord) {
			late = apply
		} else if verb != "put" || key != groupOf("volume").summary() { // which follows the manifest
			apply()
		}
		return nil
	}).Create(t.Context(), snapshotOf(1), whole, CreateOptions{}))
	id := testkit.Must(parseID(second.ID))
	k := testkit.Must(g.process(nil).load(t.Context(), id))
	root := testkit.Must(g.process(nil).readRoot(t.Context(), id.group, *k.Root, k.Size))
	testkit.Must(g.process(nil).writeCheckpoint(t.Context(), k, checkpoint{root: root}))
	g.create(1) // patches the chunk that the late process has replaced
	patched := testkit.Must(g.process(nil).load(t.Context(), id))
	third := g.create(2)
	late()

	kept := g.fork()
	kept.delete(first.ID)
	kept.check(second.ID, third.ID)
	delete(g.objects, id.group.key(rootPlace, *patched.Root)) // as if the listings had missed it
	g.delete(first.ID)
	g.check(second.ID, third.ID)
}

// A collection reads the index of a finished backup before a late process replaces it.
func TestCollectionKeepsWhatALateManifestNeeds(t *testing.T) {
	g := newRig(t, nil)
	first := g.create(0)
	g.template.checkpointEvery = maxSnapshotSize
	b, err := create(g.process(func(verb, key string, apply func()) error {
		if verb == "put" && strings.HasSuffix(key, manifestRecord) {
			whole := &sparseSource{history: history(), n: 1, incomparable: true}
			testkit.Must(g.process(nil).Create(t.Context(), snapshotOf(1), whole, CreateOptions{}))
			g.delete(first.ID)
		}
		apply()
		return nil
	}), 1)
	testkit.Check(t, err)
	g.check(b.ID)
}
