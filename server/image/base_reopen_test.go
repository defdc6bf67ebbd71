package image

import (
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

func TestOpenOfARetiredBaseSyncsItsDirectory(t *testing.T) {
	k, synced := newKin(t, false, extent), false
	k.snapshot(volB)
	testkit.Check(t, k.disk.Quarantine(volA, "reverted"))
	k.hook = func(op vfstest.Op) error {
		synced = synced || op.Kind == "syncdir" && strings.HasPrefix(op.Name, retiredPrefix)
		return nil
	}
	if k.check(volB); !synced {
		t.Error("a power cut could bring back an index that a killed revert has replaced")
	}
}

func TestAllocationBeyondTheFileSizeLimitSparesKeptExtents(t *testing.T) {
	k := newKin(t, false, 3*kinRun)
	k.hook = func(op vfstest.Op) error {
		if op.Kind == "truncate" && op.Name == imageFile && op.Offset+op.Length > 3*kinRun {
			return block.ErrTooLarge
		}
		return nil
	}
	k.write(volA, 2*kinRun, grain)
	k.snapshot(volB)
	testkit.Check(t, k.image(volA).Grow(4*kinRun))
	testkit.Check(t, k.image(volA).Settle(1, nil, []block.RunIndex{1, 2}))
	testkit.Check(t, k.disk.Close())
	k.open()
	testkit.Check(t, k.image(volA).Seal(2, 0))
	testkit.Check(t, k.image(volA).Birth(2, []block.RunIndex{1}))
	k.check(volB)
}
