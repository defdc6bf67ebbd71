// Package equalise makes a range of one replica equal to that of another, without block checksums.
//
// It decides which calls to make and leaves their scheduling to a driver, so that server/primary
// and test/sim run the same code. It has no goroutines, clock or randomness. See "Repairs" in
// server/primary/DESIGN.md.
package equalise

import (
	"context"

	"github.com/gabion-storage/gabion/internal/block"
)

const (
	// MaxStep is the longest range of a Step, in bytes.
	MaxStep = block.MaxFill
	// ContendedStep is how much a steady stream copies at a time while clients are active. A
	// client's write can queue behind a step, on the link and in the target's file system.
	ContendedStep = 2 * block.DigestBlock
)

// Writer is a replica that can be written.
type Writer interface {
	Reserve(io *block.IO) error
	Write(io *block.IO) error
}

// Replica is the part of member.Replica that a repair uses.
type Replica interface {
	Digest(ctx context.Context, g block.Generation, seed uint64, off, length int64, sums []uint64) error
	Read(g block.Generation, p []byte, off int64) error
	Writer
	Fill(f *block.Fill) (written block.BlockSet, err error)
	IsHole(g block.Generation, off, length int64) (bool, error)
}

// Job describes the repair of one range.
type Job struct {
	From, To       Replica
	Generation     block.Generation
	Sequence       block.Sequence
	Offset, Length int64

	All      bool // write the chunks that are equal too, which sets their dirty bits
	Resyncs  bool // no client reads the target, so it may take a block.Fill
	Migrates bool // the target began empty
}

// Split divides the job into jobs of at most size bytes. The driver runs a Step for each, in order,
// until one fails.
func (j Job) Split(size int64) (parts []Job) {
	for end := j.Offset + j.Length; j.Offset < end; j.Offset += size {
		j.Length = min(size, end-j.Offset)
		parts = append(parts, j)
	}
	return parts
}
