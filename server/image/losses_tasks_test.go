package image

import (
	"errors"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
)

func damagedVolumes(t *testing.T, d *Disk) []block.VolumeID {
	return slices.DeleteFunc(d.Images(), func(id block.VolumeID) bool { return len(getImage(t, d, id).Damaged()) == 0 })
}

// The snapshots volB and volC have the same content. Their first block is in volC's log.
func TestTasksReportBadBlocks(t *testing.T) {
	const at = 3 * region
	type ids = []block.VolumeID
	inBase := func(k *kin) { tamper(k.t, k.image(volA), at, blocksOf("x")) }
	inChain := func(parts ...string) func(*kin) {
		return func(k *kin) {
			w := wreck{t: k.t, mem: k.mem, chain: snapshot.SnapshotsDir + "/" + k.image(volA).source().BaseChain().ID.String()}
			testkit.Check(k.t, k.disk.Close())
			for _, name := range w.files(w.chain, "") {
				if slices.Contains(parts, name[1:]) {
					w.garble(w.chain, name)
				}
			}
			k.open()
		}
	}
	tidy := func(k *kin) { testkit.Check(k.t, k.disk.Tidy(k.t.Context())) }
	clone := func(from block.VolumeID) func(*kin) {
		return func(k *kin) { testkit.Check(k.t, k.start(from, volD)()) }
	}
	for _, c := range []struct {
		name         string
		damage, task func(*kin)
		reported     ids
	}{
		{"save", inBase, func(k *kin) { k.write(volA, at, grain) }, ids{volB, volC}},
		{"save of a good block", inBase, func(k *kin) { k.write(volA, at+grain, grain) }, nil},
		{"repair", inBase, func(k *kin) { testkit.Check(k.t, do(k.image(volA), put(1, at, k.content[volA][at:][:grain]))) }, nil},
		{"trim", inBase, func(k *kin) { k.trim(volA, 0, extent) }, ids{volB, volC}},
		{"save, then a crash", inBase, func(k *kin) { k.write(volA, at, grain); k.mem = k.mem.Crash(1); k.open() }, ids{volB, volC}},
		{"merge", inChain(".log"), func(k *kin) { deleteImage(k.t, k.disk, volC); tidy(k) }, ids{volB}},
		{"compaction", inChain(".a", ".b"), tidy, ids{volB, volC}},
		{"clone of the volume", inBase, clone(volA), ids{volA, volD}},
		{"clone through the base", inBase, clone(volB), ids{volA, volB, volD}},
		{"clone through a log", inChain(".log"), clone(volB), ids{volB, volD}},
		{"read of a snapshot", inBase, func(k *kin) { hasCondition(k.t, k.image(volB), at, block.Corrupt) }, ids{volA}},
	} {
		t.Run(c.name, func(t *testing.T) {
			k := newKin(t, false, extent)
			k.write(volA, 0, at+2*grain)
			k.snapshot(volB)
			k.snapshot(volC)
			k.write(volA, 0, grain)
			c.damage(k)
			c.task(k)
			if found := damagedVolumes(t, k.disk); !slices.Equal(found, c.reported) {
				t.Fatalf("%v have bad blocks, want %v", found, c.reported)
			}
			plain := slices.DeleteFunc(slices.Clone(c.reported), func(id block.VolumeID) bool { return id == volB || id == volC })
			if found := k.disk.DamagedImages(); !slices.Equal(found, plain) {
				t.Fatalf("damaged images: %v, want %v", found, plain)
			}
			hasDamagedChains(t, k.disk, min(1, len(c.reported)-len(plain)))
		})
	}
}

func TestLossesLastUntilAPrimaryKnowsThem(t *testing.T) {
	const at = 3 * region
	seal := func(checksums bool) func(*testing.T, *Image) {
		return func(t *testing.T, i *Image) {
			testkit.Check(t, errors.Join(i.Seal(2, 1), i.SetChecksums(checksums), i.MarkDamaged()))
		}
	}
	for name, c := range map[string]struct {
		then           func(*testing.T, *Image)
		remain, marked bool
	}{
		"an inspection":            {then: func(t *testing.T, i *Image) { inspected(t, i, at) }},
		"an inspection elsewhere":  {then: func(t *testing.T, i *Image) { inspected(t, i, 0) }, remain: true},
		"a seal":                   {then: seal(true), marked: true},
		"a seal without checksums": {then: seal(false)},
		"the extent leaves":        {then: func(t *testing.T, i *Image) { testkit.Check(t, i.Settle(1, nil, allGroups(i))) }},
	} {
		t.Run(name, func(t *testing.T) {
			for _, id := range []block.VolumeID{volA, volB} {
				d := threeVersions(t).disk
				i := getImage(t, d, id)
				testkit.Check(t, errors.Join(i.Sync(), i.ClearDirtyBits(1, true)))
				diskCatalog{d}.NoteLosses(id, chain.Damage{Ranges: grid.Ranges{grid.WholeBlocks(at, grain)}, Mismatch: true})
				c.then(t, i)
				remain := len(d.DamagedChains())+len(d.DamagedImages()) > 0
				if marked := slices.Equal(i.Behind(), []block.DirtyExtent{{Regions: 1 << 3}}); remain != c.remain || marked != c.marked || i.Suspect() != marked {
					t.Fatalf("%s: reported %t, behind in %v, suspect %t", id, remain, i.Behind(), i.Suspect())
				}
			}
		})
	}
}
