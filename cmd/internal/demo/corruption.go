package demo

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
)

// corruptOffset is the start of the block that the demo corrupts.
func (t *tour) corruptOffset() int64 { return t.size / 2 }

// corrupt overwrites one block of a replica, as a failing disk would. It chooses the primary's,
// because that one serves the reads.
func (t *tour) corrupt(context.Context) (string, error) {
	f, err := os.OpenFile(t.imageFile(t.cluster.primary()), os.O_WRONLY, 0)
	if err != nil {
		return "", err
	}
	garbage := make([]byte, block.ChecksumBlock)
	_, _ = rand.Read(garbage) // never fails
	_, err = f.WriteAt(garbage, t.corruptOffset())
	return fmt.Sprintf("%s at offset %s now differ", block.FormatSize(block.ChecksumBlock), block.FormatSize(t.corruptOffset())), errors.Join(err, f.Sync(), f.Close())
}

// readCorrupt reads the corrupted block as a client, and checks that a server noticed the damage.
func (t *tour) readCorrupt(ctx context.Context) (string, error) {
	buf := make([]byte, block.ChecksumBlock)
	if _, err := t.disk.ReadAt(buf, t.corruptOffset()); err != nil {
		return "", err
	}
	if err := t.compare(buf, t.corruptOffset(), t.round); err != nil {
		return "", err
	}
	stats, err := t.replicaStats(ctx)
	if err == nil && stats.corrupt == 0 {
		err = fmt.Errorf("%w: no server reports the corrupt block", block.ErrCorrupt)
	}
	return fmt.Sprintf("the right data; Gabion detected %d bad checksum", stats.corrupt), err
}

// verifyRepair waits until the image file is correct again.
func (t *tour) verifyRepair(ctx context.Context) (string, error) {
	deadline := time.Now().Add(time.Minute)
	for ; ; wait.Sleep(ctx, 100*time.Millisecond) {
		detail, err := t.verifyReplica(ctx, t.cluster.primary())
		if !errors.Is(err, block.ErrCorrupt) || time.Now().After(deadline) {
			return "repaired: " + detail, err
		}
	}
}
