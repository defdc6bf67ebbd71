package transfer

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// ones is a volume full of ones, whose reads fail as the function says.
type ones func(offset, end int64) error

func (fail ones) ReadAt(p []byte, offset int64) (int, error) {
	return copy(p, bytes.Repeat([]byte{1}, len(p))), fail(offset, offset+int64(len(p)))
}

func (ones) Abort() {}

func TestLossNeedsAFreshConnectionInTheSameEpoch(t *testing.T) {
	broken := ones(func(int64, int64) error { return block.ErrIO })
	for _, c := range []struct {
		fresh, want error
		epoch       uint64 // once the fresh connection has been read
	}{
		{nil, nil, 1},
		{block.ErrIO, block.ErrIO, 1},
		{nil, block.ErrUnavailable, 2},
		{block.ErrIO, block.ErrUnavailable, 2},
	} {
		now := &metapb.Volume{Id: "s", CacheEpoch: 1}
		d := &device{cluster: Cluster{API: oneSnapshot{snapshot: now}}, volume: &metapb.Volume{Id: "s", CacheEpoch: 1}}
		d.reconnect = func(context.Context) (connection, error) {
			return ones(func(int64, int64) error {
				now.CacheEpoch = c.epoch
				return c.fresh
			}), nil
		}
		err := d.read(t.Context(), broken, make([]byte, 8192), 0)
		if !errors.Is(err, c.want) || (backup.LostIn(err) != nil) != errors.Is(c.want, block.ErrIO) {
			t.Errorf("%v on a fresh connection in epoch %d gave %v", c.fresh, c.epoch, err)
		}
	}
}

func TestLostBlockCostsOneBlock(t *testing.T) {
	const start, bad = 512, 5 * 4096
	p := make([]byte, pieceSize)
	err := readAround(ones(func(offset, end int64) error {
		if offset < bad+4096 && end > bad {
			return block.ErrIO
		}
		return nil
	}), p, start)
	if !slices.Equal(backup.LostIn(err), backup.Ranges{{Offset: bad, Length: 4096}}) ||
		bytes.IndexByte(p, 0) != bad-start || bytes.Count(p, []byte{0}) != 4096 {
		t.Errorf("got %v, and %d zeros", err, bytes.Count(p, []byte{0}))
	}
}

func TestOutageOfTheVolumeIsNoLoss(t *testing.T) {
	for _, then := range []error{nil, block.ErrUnavailable} {
		next := block.ErrIO
		err := readAround(ones(func(int64, int64) (err error) {
			err, next = next, then
			return err
		}), make([]byte, 4096), 0)
		if backup.LostIn(err) != nil || (err == nil) != (then == nil) {
			t.Errorf("EIO and then %v gave %v", then, err)
		}
	}
}

func TestNoRecordedOffsetPassesAGap(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var saved []int64
		report := checkpointed(nil, func(offset int64) error {
			saved = append(saved, offset)
			return nil
		})
		for _, p := range []backup.Progress{{Offset: 1}, {Offset: 2, Gaps: true}} {
			time.Sleep(checkpointInterval)
			testkit.Check(t, report(p))
		}
		if !slices.Equal(saved, []int64{1}) {
			t.Errorf("the offsets %v were recorded", saved)
		}
	})
}
