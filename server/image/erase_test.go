package image

import (
	"fmt"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

const kinReserve = 4 * device.BallastSize

// leaveOfReserve gives the disk a reserve and its ballast, and fills it until some bytes are free.
func (k *kin) leaveOfReserve(bytes int64) {
	k.disk.device.Space.Reserve = kinReserve
	k.disk.device.TakeBallast()
	k.leaveFree(bytes)
	k.disk.device.Space.Free()
}

// trimAllowance is the most space that a trim takes for the blocks that it gives to snapshots.
func trimAllowance(moved int64) int64 { return moved/grain*48 + 256<<10 }

func TestTrimOnAFullDiskCostsItsNeededBlocks(t *testing.T) {
	for _, size := range []int64{kinGroup, 10 * kinGroup} {
		for _, preallocated := range []bool{false, true} {
			withAndWithoutReflink(t, size, func(t *testing.T, k *kin) {
				k.write(volA, 0, size)
				k.snapshot(volB)
				k.image(volA).source().Preallocated.Store(preallocated)
				k.leaveOfReserve(kinReserve - device.BallastSize)
				k.read.Store(0)
				k.written.Store(0)
				before, copied := k.stored(), size
				if k.trim(volA, 0, size); k.reflink {
					copied = 0
				}
				read, written, taken := k.read.Load(), k.written.Load(), k.stored()-before
				t.Logf("%d KiB, preallocated %v: read %d, wrote %d, took %d", size>>10, preallocated, read>>10, written>>10, taken>>10)
				if read > copied+snapshot.MinHandOver || written > copied+size/10 || taken > trimAllowance(size)+size/100 {
					t.Error("that is too much")
				}
				k.check(volA, volB)
			})
		}
	}
}

func TestTrimFreesUnneededBlocksFirst(t *testing.T) {
	withAndWithoutReflink(t, kinGroup, func(t *testing.T, k *kin) {
		k.write(volA, 0, 16*grain)
		k.snapshot(volB)
		k.write(volA, 16*grain, kinGroup-16*grain)
		k.leaveFree(0) // without ballast, and unknown to the disk's estimate
		k.trim(volA, 0, kinGroup)
		if free := k.disk.device.Space.Free(); free < kinGroup-extent {
			t.Errorf("%d bytes are free", free)
		}
		k.check(volA, volB)
	})
}

// Trims of single sectors free nothing.
func TestTrimsLeaveRoomForDeletions(t *testing.T) {
	for free, floor := range map[int64]int64{kinReserve - device.BallastSize: kinReserve / 2, 0: device.BallastSize / 2} {
		k := newKin(t, false, 2*kinGroup)
		k.write(volA, 0, 2*kinGroup)
		k.snapshot(volB)
		k.leaveOfReserve(free)
		var err error
		for off := int64(0); err == nil; off += grain {
			err = do(k.image(volA), erase(block.OpTrim, false, off, 512))
		}
		want(t, err, block.ErrNoSpace)
		if left := k.disk.device.Space.Free(); left < floor || left > floor+2*device.MinLoan || k.disk.ballast() < device.BallastSize/2 {
			t.Errorf("%d bytes are left, want %d with half of the ballast", left, floor)
		}
		k.check(volB)
	}
}

func TestTrimThatIsRepeatedZeroesNothingTwice(t *testing.T) {
	k := newKin(t, false, 2*kinGroup)
	k.write(volA, 0, 2*kinGroup)
	k.image(volA).source().Preallocated.Store(true)
	k.trim(volA, grain, kinGroup)
	k.write(volA, 0, grain)
	k.write(volA, grain+kinGroup, grain)
	k.hook = func(op vfstest.Op) error {
		if op.Name == datafile.FileName && (op.Kind == "zero" || op.Kind == "write") {
			t.Errorf("the repetition causes %+v", op)
		}
		return nil
	}
	k.trim(volA, grain, kinGroup)
	k.hook = nil
	for name, change := range map[string]func(*Image) error{
		"first sector": func(i *Image) error { return do(i, put(1, grain, fill(1, 512))) },
		"last block":   func(i *Image) error { return writeFastest(i, put(1, kinGroup, fill(1, grain))) },
		"fill":         func(i *Image) error { _, err := i.Fill(fillOf(extent, fill(1, grain)), nil); return err },
		"repaired rot": func(i *Image) error {
			tamper(t, i, extent, fill(1, grain))
			return do(i, erase(block.OpZero, false, extent, block.MaxFill))
		},
	} {
		t.Log(name)
		testkit.Check(t, change(k.image(volA)))
		k.trim(volA, grain, kinGroup)
		k.check(volA)
	}
}

func TestPowerCutDuringATrimAndARevertOnAFullDisk(t *testing.T) {
	const size = 3 * extent // more than one loan
	for _, preallocated := range []bool{false, true} {
		t.Run(fmt.Sprint("preallocated=", preallocated), func(t *testing.T) {
			t.Parallel()
			k := newKin(t, preallocated, size)
			k.write(volA, 0, size)
			k.snapshot(volB)
			k.write(volA, extent, grain)
			k.image(volA).source().Preallocated.Store(preallocated)
			k.leaveOfReserve(0)
			k.cutPower(func() {
				k.trim(volA, 512, size-1024)
				testkit.Check(t, k.startRevert(volB)())
			}, func(after *kin, finished bool) {
				if after.mem.SetCapacity(vfstest.MemCapacity); finished {
					after.check(volA)
				}
				after.check(volB)
			})
		})
	}
}

func TestRevertOfATrimOnAFullDisk(t *testing.T) {
	for _, size := range []int64{kinGroup, 10 * kinGroup} {
		withAndWithoutReflink(t, size, func(t *testing.T, k *kin) {
			k.write(volA, 0, size)
			k.snapshot(volB)
			k.trim(volA, 0, size)
			k.leaveOfReserve(kinReserve - device.BallastSize)
			k.read.Store(0)
			k.written.Store(0)
			before := k.stored()
			k.revert(volB)
			read, written, taken := k.read.Load(), k.written.Load(), k.stored()-before
			t.Logf("%d KiB: read %d, wrote %d, took %d", size>>10, read>>10, written>>10, taken>>10)
			if read > size || written > size || taken > trimAllowance(size) {
				t.Error("that is too much")
			}
			k.check(volA, volB)
		})
	}
}

func TestRevertDoesNotCopyWhatACloneShares(t *testing.T) {
	k := newKin(t, true, 2*kinGroup)
	k.write(volA, 0, 2*kinGroup)
	k.snapshot(volB)
	testkit.Check(t, k.start(volB, volC)())
	k.trim(volA, 0, 2*kinGroup)
	k.leaveOfReserve(kinReserve)
	before := k.stored()
	if testkit.Check(t, k.startRevert(volB)()); k.stored()-before > indexSlack {
		t.Errorf("the revert has taken %d bytes", k.stored()-before)
	}
	k.check(volA, volB, volC)
}
