package image

import (
	"bytes"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

func TestOpenOfARetiredBaseSyncsItsDirectory(t *testing.T) {
	k, synced := newKin(t, false, extent), false
	k.snapshot(volB)
	testkit.Check(t, k.disk.Quarantine(volA, "reverted"))
	k.hook = func(op vfstest.Op) error {
		synced = synced || op.Kind == "syncdir" && strings.HasPrefix(op.Name, snapshot.RetiredPrefix)
		return nil
	}
	if k.check(volB); !synced {
		t.Error("a power cut could bring back an index that a killed revert has replaced")
	}
}

func TestAllocationBeyondTheFileSizeLimitSparesKeptExtents(t *testing.T) {
	k := newKin(t, false, 3*kinGroup)
	k.hook = func(op vfstest.Op) error {
		if op.Kind == "truncate" && op.Name == datafile.FileName && op.Offset+op.Length > 3*kinGroup {
			return block.ErrTooLarge
		}
		return nil
	}
	k.write(volA, 2*kinGroup, grain)
	k.snapshot(volB)
	testkit.Check(t, k.image(volA).Grow(4*kinGroup))
	testkit.Check(t, k.image(volA).Settle(1, nil, []block.GroupIndex{1, 2}))
	testkit.Check(t, k.disk.Close())
	k.open()
	testkit.Check(t, k.image(volA).Seal(2, 0))
	testkit.Check(t, k.image(volA).Allocate(2, []block.GroupIndex{1}))
	k.check(volB)
}

// An extent group leaves the disk during the first snapshot, whose chain a crash then takes away.
func TestExtentsKeptForALostAttemptAreFreed(t *testing.T) {
	for name, next := range map[string]func(*kin){
		"the image stays closed": func(k *kin) {
			_, _, err := k.disk.Arriving(volA)
			testkit.Check(k.t, err)
		},
		"the image was idle": func(k *kin) {
			i := k.image(volA)
			k.disk.IdleImages()
			testkit.Check(k.t, i.CloseIfIdle())
			_, _, err := k.disk.Arriving(volA)
			testkit.Check(k.t, err)
		},
		"another snapshot follows": func(k *kin) { k.snapshot(volC) },
	} {
		t.Run(name, func(t *testing.T) {
			k := newKin(t, false, 2*kinGroup)
			k.write(volA, 0, grain)
			for off := int64(kinGroup); off < 2*kinGroup; off += extent { // a blank extent would commit the chain
				k.write(volA, off, grain)
			}
			age(t, k.image(volA))
			k.start(volA, volB, cutsSnapshot)
			testkit.Check(t, k.image(volA).Settle(1, nil, []block.GroupIndex{1}))
			k.mem = k.mem.Crash(0)
			k.open()
			next(k)
			testkit.Check(t, k.disk.Tidy(t.Context()))
			i := k.image(volA)
			if hole, err := datafile.IsHole(i.source().Data.Raw, kinGroup, extent); !hole || len(i.handle.Index.KeptExtentGroups()) > 0 {
				t.Errorf("the image still has the group that has left: %v", err)
			}
			if !bytes.Equal(get(t, i, 0, grain), k.content[volA][:grain]) {
				t.Error("the remaining group has changed")
			}
		})
	}
}
