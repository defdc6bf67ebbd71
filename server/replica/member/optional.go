package member

import (
	"context"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// The optional interfaces of a replica. Their methods have the meaning of those of replica.Copy and
// link.Client.
type (
	verifier interface {
		Inspect(ctx context.Context, q block.Inspection, found []block.Inspected) error
		Resolve(ctx context.Context, g block.Generation, verdicts []block.Verdict) error
		Stale(ctx context.Context, g block.Generation) ([]block.ExtentMarks, error)
	}
	fetcher interface {
		Fetch(ctx context.Context, q block.Inspection, found []block.Inspected, data []byte) error
	}
	filler interface {
		Fill(f *block.Fill) (written block.BlockSet, err error)
		IsHole(g block.Generation, off, length int64) (bool, error)
	}
	offerer interface {
		Offer(f *block.Fill, seed uint64, sums []uint64) (missing block.BlockSet, err error)
	}
	comparer interface {
		Compare(ctx context.Context, q block.Comparison, blocks []block.BlockSet) error
	}
	layoutKeeper interface {
		StoreLayout(ctx context.Context, g block.Generation, l *block.Layout) error
	}
	stampKeeper interface {
		StoreStamp(ctx context.Context, g block.Generation, s block.Stamp) error
	}
	expirer interface {
		ExpireMarks(ctx context.Context, g block.Generation, upto block.Sequence) error
	}

	// None of the remaining methods blocks, except Close.

	identified    interface{ Disk() block.DiskID }
	quickReserver interface{ TryReserve(io *block.IO) bool }
	congestible   interface{ Congested() bool }
	probed        interface{ Standstill() time.Duration }
	sharer        interface{ Shared() bool }
	abandoner     interface{ Abandon() }
	versioned     interface{ KeepsLayouts() bool }
	connection    interface {
		Err() error
		Close()
	}
)

// absent stands in for the optional interfaces that a replica lacks.
type absent struct{ base Base }

func lacks(what string) error {
	return fmt.Errorf("%w: the replica does not support %s", block.ErrUnsupported, what)
}

func (absent) Inspect(context.Context, block.Inspection, []block.Inspected) error {
	return lacks("checksums")
}

func (absent) Resolve(context.Context, block.Generation, []block.Verdict) error {
	return lacks("checksums")
}

func (absent) Stale(context.Context, block.Generation) ([]block.ExtentMarks, error) {
	return nil, lacks("checksums")
}

func (absent) Fetch(context.Context, block.Inspection, []block.Inspected, []byte) error {
	return lacks("fetches")
}

func (absent) Fill(*block.Fill) (block.BlockSet, error) { return block.BlockSet{}, lacks("fills") }

func (absent) IsHole(block.Generation, int64, int64) (bool, error) { return false, lacks("fills") }

func (absent) Offer(*block.Fill, uint64, []uint64) (block.BlockSet, error) {
	return block.BlockSet{}, lacks("offers")
}

func (absent) Compare(context.Context, block.Comparison, []block.BlockSet) error {
	return lacks("comparisons of snapshots")
}

func (absent) StoreLayout(context.Context, block.Generation, *block.Layout) error {
	return lacks("layout records")
}

func (absent) StoreStamp(context.Context, block.Generation, block.Stamp) error {
	return lacks("stamps")
}

// ExpireMarks clears the bits durably, which only costs later writes a commit.
func (a absent) ExpireMarks(ctx context.Context, g block.Generation, upto block.Sequence) error {
	return a.base.ClearMarks(ctx, g, upto, true)
}

func (absent) Disk() block.DiskID        { return block.DiskID{} }
func (absent) TryReserve(*block.IO) bool { return false }
func (absent) Congested() bool           { return false }
func (absent) Standstill() time.Duration { return 0 }
func (absent) Shared() bool              { return false }
func (absent) Abandon()                  {}

// local is the connection of a replica on this server.
type local struct{ abandoner }

func (local) Err() error { return nil }

// Close lets the disk close the image.
func (l local) Close() { l.Abandon() }
