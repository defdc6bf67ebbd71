package rawdisk

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/child"
	"github.com/gabion-storage/gabion/server/vfs"
)

const (
	// edgeMiB is how much is read at each end of a device. libblkid may take a read error for the
	// absence of a signature, and looks as far as 4 MiB.
	edgeMiB = 8
	// innerSamples is the number of places between the ends at which 1 MiB is read.
	innerSamples = 15
)

// unreadable marks the refusal of a device whose reads fail.
type unreadable struct{ error }

func (u unreadable) Unwrap() error { return u.error }

// sampling is the task of a child process, because a read from a hung device cannot be killed.
type sampling struct {
	Path   string
	Serial string
	Size   int64
}

func samplers() child.Kind[sampling, string] {
	return child.Kind[sampling, string]{Name: "gabion-sample", Sentinels: []error{block.ErrIO}}
}

func init() { samplers().Serve(sampling.fingerprint) }

// sample returns "" for a device whose samples are erased, and otherwise a fingerprint of them and
// of the hardware.
func (h *Host) sample(ctx context.Context, d device) (fingerprint string, err error) {
	err = h.reader(d).do(ctx, "reading", func(ctx context.Context) (err error) {
		fingerprint, err = samplers().RunContext(ctx, sampling{d.path, d.serial(), d.size()})
		if failed := new(child.ProcessError); errors.As(err, &failed) {
			return fmt.Errorf("%w: the process that reads %s failed: %w", block.ErrUnavailable, d.path, err)
		} else if err != nil {
			return unreadable{refusal(d, "it cannot be read, so its content is unknown: use another device, and check the kernel log")}
		}
		return nil
	})
	return fingerprint, err
}

// part is a range that is sampled. Its name enters the fingerprint, which records and chart values
// store, so it must not change.
type part struct {
	name           string
	offset, length int64
}

func (s sampling) parts() []part {
	mib := s.Size >> 20
	tail := mib - edgeMiB
	parts := []part{
		{fmt.Sprintf("[count=%d]", edgeMiB), 0, edgeMiB << 20},
		{fmt.Sprintf("[skip=%d]", tail), tail << 20, s.Size - tail<<20}, // with a last, partial MiB
	}
	for i := range int64(innerSamples) {
		at := mib * (i + 1) / (innerSamples + 1)
		parts = append(parts, part{fmt.Sprintf("[skip=%d count=1]", at), at << 20, 1 << 20})
	}
	return parts
}

// fingerprint bypasses the page cache, which may be stale for a device that other hosts can write.
func (s sampling) fingerprint() (string, error) {
	f, err := os.OpenFile(s.Path, os.O_RDONLY|unix.O_DIRECT, 0)
	if err != nil {
		return "", err
	}
	defer f.Close()
	aligned := vfs.AlignedBuffer((edgeMiB + 1) << 20)
	sum, blank := sha256.New(), true
	fmt.Fprintln(sum, s.Serial, s.Size)
	for _, p := range s.parts() {
		content := aligned[:p.length]
		if _, err := f.ReadAt(content, p.offset); err != nil {
			return "", err
		}
		if !erased(content) {
			blank = false
			_, _ = io.WriteString(sum, p.name)
			sum.Write(content)
		}
	}
	if blank {
		return "", nil
	}
	return fmt.Sprintf("data-%.8x", sum.Sum(nil)), nil
}

// erased also accepts ones, which erased flash may read as.
func erased(content []byte) bool {
	return max(bytes.Count(content, []byte{0}), bytes.Count(content, []byte{0xff})) == len(content)
}
