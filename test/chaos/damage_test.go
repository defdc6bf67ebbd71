package chaos

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/test/chaos/internal/trial"
)

// dirtyBitsLifetime is long enough for a primary to clear the dirty bits of a write. After that,
// they no longer show what an older copy of a disk lacks.
const dirtyBitsLifetime = 40 * time.Second

func (r *run) revertDisk(random *rand.Rand) {
	d := r.pinQuietVolume(random)
	r.rollBack(d.node, d.Disk)
}

// revertServer also reverts --data, like a snapshot of a virtual machine.
func (r *run) revertServer(random *rand.Rand) {
	n := r.pinQuietVolume(random).node
	r.rollBack(n, n.fileSystems()...)
}

// rollBack copies file systems of a running server, and later restarts the server with the copies.
func (r *run) rollBack(n *node, fileSystems ...*loopdisk.Disk) {
	if len(fileSystems) > 1 { // the copies must show one moment
		r.Must(n.Signal(syscall.SIGSTOP))
	}
	for _, d := range fileSystems {
		r.Must(d.Snapshot("old"))
	}
	r.Must(n.Signal(syscall.SIGCONT))
	// The copies have dirty bits for recent writes, which would give the rollback away. So write to
	// an extent that has been idle.
	offset := groupSize/2 + r.rollbacks%8*extentSize
	r.rollbacks++
	r.quiet.fill(offset, offset+extentSize)
	r.Pass(dirtyBitsLifetime)
	// A replica elsewhere may be out, for example because the machine is busy. Reverting the other
	// one would then be a second fault.
	r.Await("the other servers have all data", func() error {
		n.kill()
		err := r.inSyncExcept(n)
		if err != nil {
			r.Note("the revert is postponed: %v", err)
			r.startServer(n)
			r.Pass(5 * time.Second)
		}
		return err
	})
	for _, d := range fileSystems {
		r.Must(d.Revert("old"))
	}
	r.startServer(n)
}

// inSyncExcept returns an error if a volume has data that is in sync only on n.
func (r *run) inSyncExcept(n *node) error {
	for _, listed := range r.listAll() {
		out, err := r.try("volume", "show", listed.Name)
		if trial.HasCode(err, "not_found") {
			continue
		}
		r.Must(err)
		for _, m := range decode[volumeView](r, out).Members {
			if m.Node != n.Node && m.State != "in" {
				return fmt.Errorf("the replica of %s on %s is %s", listed.Name, m.Node, m.State)
			}
		}
	}
	return nil
}

// corrupt overwrites blocks of the volumes with three replicas on one disk, while they are in use.
// Reads, snapshots, backups and moves meet the bad blocks, and then scrubs repair the rest.
func (r *run) corrupt(random *rand.Rand) {
	d := r.pinQuietVolume(random)
	found := func() (blocks int) {
		for _, listed := range query[[]diskView](r, "disk", "list") {
			if listed.ID == d.id {
				blocks = listed.CorruptBlocks
			}
		}
		return blocks
	}
	before, damaged := found(), 0
	snapshots := query[[]volumeView](r, "snapshot", "list")
	for _, v := range r.listAll() {
		// Snapshots read their source's image, and may have another policy.
		if v.Replicas == 3 && !slices.ContainsFunc(snapshots, func(s volumeView) bool { return s.Source.VolumeID == v.ID && s.Replicas < 3 }) {
			damaged += r.overwriteBlocks(d.image(v.ID), v.Size, blockSize, random)
			r.overwriteLogs(d, v.ID, random)
		}
	}
	r.Report("  %d blocks are overwritten", damaged)
	r.Pass(8 * time.Second)
	// Snapshots and clones inherit bad blocks, so no new ones may be taken during the scrubs.
	r.pauseOperations()
	for _, v := range r.listAll() {
		r.scrub(v.Name)
	}
	r.Await("`gabion disk list` counts the corrupt blocks", func() error {
		if damaged > 0 && found() == before {
			return fmt.Errorf("it still shows %d for %v", before, d)
		}
		return nil
	})
}

// overwriteLogs damages the old blocks of a volume's snapshots. It spares one copy of each journal page.
// The damage is not counted, because no snapshot may read it.
func (r *run) overwriteLogs(d *disk, source string, random *rand.Rand) {
	const pair = 2 * blockSize
	logs, err := filepath.Glob(filepath.Join(d.Point, "snapshots", source+".*", "*.log"))
	r.Must(err)
	for _, path := range logs {
		if info, err := os.Stat(path); err == nil && info.Size() >= pair {
			r.overwriteBlocks(path, info.Size(), pair, random)
		}
	}
}

// overwriteBlocks damages some blocks that hold data, at multiples of stride, and returns their number.
func (r *run) overwriteBlocks(path string, size, stride int64, random *rand.Rand) (damaged int) {
	image, err := os.OpenFile(path, os.O_RDWR, 0)
	if errors.Is(err, fs.ErrNotExist) {
		return 0
	}
	r.Must(err)
	defer image.Close()
	data, zeros := make([]byte, blockSize), make([]byte, blockSize)
	for range 32 {
		offset := random.Int64N(size/stride) * stride
		if n, _ := image.ReadAt(data, offset); n == blockSize && !bytes.Equal(data, zeros) {
			_, err := image.WriteAt([]byte("corrupt"), offset+random.Int64N(blockSize-8))
			r.Must(err)
			damaged++
		}
	}
	r.Must(image.Sync())
	return damaged
}
