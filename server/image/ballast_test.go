package image

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

func TestRestartOnAFullDiskWithoutBallast(t *testing.T) {
	k := newKin(t, true, kinRun)
	k.diverge()
	age(t, k.image(volA))
	k.mem.Kill()
	k.leaveFree(0)
	k.open()
	want(t, k.disk.Tidy(t.Context()), block.ErrNoSpace)
	k.mem.SetCapacity(vfstest.MemCapacity)
	testkit.Check(t, k.disk.Tidy(t.Context()))
	k.check(volA, volB, volC)
}
