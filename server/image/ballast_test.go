package image

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

func TestRestartOnAFullDiskWithoutBallast(t *testing.T) {
	k := newKin(t, true, kinGroup)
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

func TestBallastLastsAsLongAsTheChains(t *testing.T) {
	mem := labFS(t)
	withReserve := func(c *Config) { c.Reserve = 2 * device.BallastSize }
	d := openDisk(t, mem, withReserve)
	holds := func(expected int64) {
		t.Helper()
		if info := testkit.Must(d.device.Dir.Stat(device.BallastFile)); info.Allocated != expected || d.ballast() != expected {
			t.Fatalf("the file has %d bytes and counts as %d, want %d", info.Allocated, d.ballast(), expected)
		}
	}
	takeLogged(t, summedImage(t, d, volA, extent), volB)
	mem.Kill()
	_, err := Init(mem, "/disk", labCluster, labConfig().Geometry)
	want(t, err, block.ErrExists)
	d = openDisk(t, mem, withReserve)
	holds(device.BallastSize)

	testkit.Check(t, d.device.Dir.Unlink(device.BallastFile))
	testkit.Check(t, d.Tidy(t.Context()))
	holds(device.BallastSize)

	deleteImage(t, d, volB)
	deleteImage(t, d, volA)
	testkit.Check(t, d.Tidy(t.Context()))
	holds(0)
}
