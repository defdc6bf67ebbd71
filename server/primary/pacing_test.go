package primary

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/primary/internal/pace"
	"github.com/gabion-storage/gabion/server/primary/repair"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

func TestDisksAreBusyWhileClientsUseThem(t *testing.T) {
	r := newRig(t, nil)
	c := r.open("/1/1")
	testkit.Eventually(t, 10*time.Second, "writes make the disk busy", func() bool {
		for range busyRequests {
			c.must(c.write(0, block4k(1)))
		}
		return slices.Equal(r.m.BusyDisks(), []block.DiskID{r.disk.disk})
	})
	testkit.Eventually(t, 10*time.Second, "the disk is idle again", func() bool { return len(r.m.BusyDisks()) == 0 })
}

func TestRebuildDoesNotWaitForOtherMigrations(t *testing.T) {
	t.Run("live volume", func(t *testing.T) { rebuildWithOtherSlotsTaken(t, false) })
	t.Run("snapshot", func(t *testing.T) { rebuildWithOtherSlotsTaken(t, true) })
}

func rebuildWithOtherSlotsTaken(t *testing.T, snapshot bool) {
	r := newRig(t, nil)
	others := r.m.snapshotRebuilds
	if snapshot {
		others = r.m.rebuilds
	}
	to, lost := r.addFar(1, 2*rigSize)[0].disk, block.DiskID{UUID: id(0xfe)}
	for range maxMigrations {
		r.m.migrations <- struct{}{}
		others <- struct{}{}
	}
	r.disk.set(func() { r.disk.allocated = map[block.GroupIndex]bool{0: true} })
	r.meta.edit(func(m *core.Map) {
		m.Volume.Snapshot = snapshot
		m.Volume.Replicas, m.ExtentGroups = 2, []core.ExtentGroup{{Disks: []block.DiskID{r.disk.disk, lost}}}
		m.Replicas = []core.ReplicaRecord{{Disk: r.disk.disk, In: true}, {Disk: lost}}
		drain(m, lost, to)
	})
	r.open("/1/1")
	testkit.Eventually(t, 10*time.Second, "the replica is rebuilt", func() bool {
		return r.read(func(m *core.Map) bool { return slices.Contains(m.ExtentGroups[0].Disks, to) })
	})
}

func TestSnapshotsForOneDiskLeaveSlotsForAnother(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := &Manager{snapshotRebuilds: make(chan struct{}, maxMigrations)}
		for range 2 * maxMigrations {
			go m.snapshotSlots(block.DiskID{UUID: id(1)}).take(t.Context())
		}
		synctest.Wait()
		m.snapshotSlots(block.DiskID{UUID: id(2)}).take(t.Context()).free()
		if held := len(m.snapshotRebuilds); held != maxSnapshotsPerTarget {
			t.Errorf("the first disk holds %d slots", held)
		}
	})
}

// digestLog is a replica that records the length of each comparison. Its content is all zeros.
type digestLog struct {
	replicaio.Replica
	lengths []int64
}

func (m *digestLog) Digest(_ context.Context, _ block.Generation, _ uint64, _, length int64, _ []uint64) error {
	m.lengths = append(m.lengths, length)
	return nil
}

func TestSteadyRepairUsesSmallPiecesWhileClientsAreActive(t *testing.T) {
	const length = 2*repair.ContendedStep + block.DigestBlock
	whole, pieces := []int64{length}, []int64{repair.ContendedStep, repair.ContendedStep, block.DigestBlock}
	for name, test := range map[string]struct {
		busy, paced, yielding bool
		want                  []int64
	}{
		"contended":       {busy: true, paced: true, want: pieces},
		"idle clients":    {paced: true, want: whole},
		"urgent":          {busy: true, want: whole},
		"yielding stream": {busy: true, paced: true, yielding: true, want: whole},
	} {
		t.Run(name, func(t *testing.T) {
			v := &volume{m: &Manager{cfg: Config{Metadata: new(memMetadata)}}, ctx: t.Context(), core: new(core.Core)}
			source := new(digestLog)
			a := core.RepairRange{
				From: &core.Replica{Handle: source}, To: &core.Replica{Handle: new(digestLog)},
				Length: length, Paced: test.paced, MayBeSlow: test.yielding,
			}
			v.m.streamTo(a.To.Disk, core.WorkRebuild).Wait(t.Context(), pace.Step{Bytes: length, Busy: test.busy})
			if _, _, err := v.repair(a, core.WorkRebuild); err != nil || !slices.Equal(source.lengths, test.want) {
				t.Errorf("compared %v, want %v; error: %v", source.lengths, test.want, err)
			}
		})
	}
}
