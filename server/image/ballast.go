package image

import (
	"errors"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// ballastSize suffices for a step of a merge and a checkpoint, in bytes.
const ballastSize = 2 << 20

// ballast is a part of the disk's reserve that other programs cannot take. A chain must write before
// it can free anything, so without ballast no snapshot could leave a disk that has no free block.
type ballast struct {
	turn turn
	file vfs.File // without a name; nil while the space is released
}

// takeBallast allocates the ballast, if the disk has chains and room.
func (d *Disk) takeBallast() {
	b := &d.ballast
	b.turn.Lock()
	defer b.turn.Unlock()
	if b.file != nil || d.space.reserve < ballastSize || len(d.histories.all()) == 0 || (device{d}).Room(grain) != nil {
		return
	}
	f, err := d.openScratch()
	if err != nil {
		return
	}
	if errors.Join(f.Truncate(ballastSize), f.ZeroRange(0, ballastSize)) != nil {
		_ = f.Close()
		return
	}
	b.file = f
	d.space.ballast.Store(ballastSize)
}

// dropBallast frees the ballast.
func (d *Disk) dropBallast() {
	b := &d.ballast
	b.turn.Lock()
	defer b.turn.Unlock()
	if b.file == nil {
		return
	}
	d.space.ballast.Store(0)
	_ = b.file.Truncate(0) // a close frees the blocks only later
	_ = b.file.Close()
	b.file = nil
}

// adjustBallast restores the ballast, or frees it after the last chain.
func (d *Disk) adjustBallast() error {
	if d.takeBallast(); len(d.histories.all()) == 0 {
		d.dropBallast()
	}
	return nil
}

// freeing runs repeatable work that frees space, with the ballast's space if necessary.
func (d *Disk) freeing(work func() error) error {
	if err := work(); !errors.Is(err, block.ErrNoSpace) {
		return err
	}
	d.dropBallast()
	return work()
}
