package rawdisk

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/wait"
)

// DefaultTrimInterval is the default of --trim-interval.
const DefaultTrimInterval = 7 * 24 * time.Hour

// See "Trimming" in DESIGN.md.
const (
	minSlice      = 256 << 20
	maxSlice      = 16 << 30
	minExtent     = 1 << 20 // smaller free extents are skipped
	sliceTime     = 100 * time.Millisecond
	pauseFactor   = 19
	trimSaveEvery = time.Minute
	hungTrimDelay = 24 * time.Hour // after a slice that exceeded its time limit
)

// stride is the range of one call of fstrim.
type stride struct {
	slice int64
	// overrun is how much the last call discarded beyond its range. Older kernels discard all of each
	// free extent that overlaps the range, so the next call must pass the rest of that extent at once.
	overrun int64
}

func (s stride) length() int64 { return s.slice + s.overrun }

func (s stride) next(trimmed int64, took time.Duration) stride {
	overrun := max(trimmed-s.length(), 0)
	if overrun > s.slice { // one extent has determined the time, so a smaller slice would not help
		return stride{s.slice, overrun}
	}
	return stride{nextSlice(s.slice, took), overrun}
}

func (k *Keeper) trimIfDue(ctx context.Context, f *fileSystem) {
	// Abs, so that a clock that was once wrong cannot stop the trims.
	if k.TrimInterval == 0 || time.Since(f.TrimmedAt).Abs() < k.TrimInterval {
		return
	}
	if last := k.failureOf(chore{f.UUID, trim}); errors.Is(last.err, errHung) && time.Since(last.at) < hungTrimDelay {
		return
	}
	if sys, _ := k.Host.mounted(f); sys != "" && (device{sys: sys}).attribute("queue/discard_max_bytes") != "0" {
		k.attempt(ctx, chore{f.UUID, trim}, func() error { return k.trim(ctx, f, device{sys: sys}) })
	}
}

// trim continues a file system's trim for up to trimSaveEvery, so that the others get their turn.
func (k *Keeper) trim(ctx context.Context, f *fileSystem, d device) error {
	var space unix.Statfs_t
	if err := unix.Statfs(k.Host.point(f), &space); err != nil {
		return err
	}
	end, offset := int64(space.Blocks)*space.Bsize, max(f.TrimOffset, 0)
	for turn := time.Now(); offset < end && time.Since(turn) < trimSaveEvery; {
		step := cmp.Or(k.strides[f.UUID], stride{slice: minSlice})
		args := []string{"--verbose", fmt.Sprint("--minimum=", minExtent), fmt.Sprint("--offset=", offset)}
		if offset += step.length(); offset < end { // the last slice is open, because statfs omits the size of the log
			args = append(args, fmt.Sprint("--length=", step.length()))
		}
		began := time.Now()
		out, err := k.Host.runOnMount(ctx, f, "fstrim", args...)
		if err != nil {
			return err
		}
		if k.strides[f.UUID] = step.next(parseTrimmed(out), k.rest(ctx, d, began)); ctx.Err() != nil {
			return ctx.Err()
		}
	}
	return k.update(ctx, f.UUID, func(_ *pass, f *fileSystem) error {
		if f.TrimOffset = offset; offset >= end {
			f.TrimOffset, f.TrimmedAt = 0, time.Now().UTC()
			delete(k.strides, f.UUID)
			k.Log.Info("trimmed a file system", "device", f.Seen.Device, "path", k.Host.point(f))
		}
		return nil
	})
}

// rest pauses after a slice, and returns how long that kept the device busy. Newer kernels return
// before their discards complete, so it watches the device's count of them.
func (k *Keeper) rest(ctx context.Context, d device, began time.Time) time.Duration {
	took := time.Since(began)
	before := d.stat().Discards
	for time.Since(began) < min(max((1+pauseFactor)*took, k.tick/2), longestDelay) && wait.Sleep(ctx, sliceTime/5) {
		if now := d.stat().Discards; now != before {
			before, took = now, time.Since(began)
		}
	}
	return took
}

// nextSlice aims at sliceTime.
func nextSlice(slice int64, took time.Duration) int64 {
	switch {
	case took < sliceTime/2:
		return min(2*slice, maxSlice)
	case took > sliceTime:
		return max(slice/int64(took/sliceTime+1), minSlice)
	}
	return slice
}

var trimmedBytes = regexp.MustCompile(`\((\d{1,18}) bytes\)`)

// parseTrimmed parses the output of `fstrim --verbose`. It returns 0 for any other text.
func parseTrimmed(output string) (bytes int64) {
	if m := trimmedBytes.FindStringSubmatch(output); m != nil {
		bytes, _ = strconv.ParseInt(m[1], 10, 64)
	}
	return bytes
}
