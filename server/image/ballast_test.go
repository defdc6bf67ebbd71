package image

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// leaveFree shrinks the file system, as another program that fills it would.
func (k *kin) leaveFree(bytes int64) {
	dir := testkit.Must(k.mem.OpenDir("/disk"))
	defer dir.Close()
	space := testkit.Must(dir.Space())
	k.mem.SetCapacity(space.Capacity - space.Available + bytes)
}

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
