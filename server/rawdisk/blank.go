package rawdisk

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"
	"regexp"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/child"
	"github.com/gabion-storage/gabion/server/vfs"
)

// resumeWithin is how long data on a device may count as the remains of an unfinished format.
const resumeWithin = time.Hour

// formatAttempt is the last start of mkfs.xfs on a device.
type formatAttempt struct {
	Began time.Time `json:"began"`
	Left  *string   `json:"left,omitempty"` // the fingerprint after its failure; nil: it was interrupted
}

// explains reports whether the attempt may have written the data with a fingerprint.
func (a formatAttempt) explains(fingerprint string) bool {
	return time.Since(a.Began).Abs() < resumeWithin && (a.Left == nil || *a.Left == fingerprint)
}

var fingerprintPattern = regexp.MustCompile(`\bdata-[0-9a-f]{16}\b`)

// FingerprintIn returns the fingerprint that a refusal names, or "".
func FingerprintIn(problem string) string { return fingerprintPattern.FindString(problem) }

// CheckFingerprints validates the values of --overwrite.
func CheckFingerprints(list ...string) error {
	for _, s := range list {
		if s == "" || FingerprintIn(s) != s {
			return fmt.Errorf("%.40q is not the fingerprint that a device's refusal names, such as data-0123456789abcdef", s)
		}
	}
	return nil
}

// checkBlank returns nil only if the device shows no data, or the operator has given that data up.
func (p *pass) checkBlank(ctx context.Context, d device) error {
	if err := d.checkShape(); err != nil {
		return err
	}
	if err := d.checkUnused(); err != nil {
		return err
	}
	if node := p.node(d.name()); !p.means(node, d) {
		return refusal(d, "it is not also visible as %s, so it could not be found after a reboot: mount the host's /dev into the container", node)
	}
	out, wipefsErr := p.reader(d).run(ctx, "wipefs", "--no-act", "--noheadings", "--output", "TYPE", d.path)
	if types := slices.Compact(slices.Sorted(strings.FieldsSeq(out))); len(types) > 0 {
		return refusal(d, "it has a signature (%s): %s", strings.Join(types, ", "), eraseAdvice(d))
	}
	fingerprint, err := p.sample(ctx, d)
	if err := cmp.Or(err, wipefsErr); err != nil {
		return err
	}
	interrupted := slices.ContainsFunc(p.record.named(d.path, formatting), func(f *fileSystem) bool {
		return f.Pin == d.pin() && f.Attempt.explains(fingerprint)
	})
	if fingerprint == "" || interrupted || slices.Contains(p.Overwrite, fingerprint) {
		return nil
	}
	return refusal(d, "it holds data of an unknown format, which another storage system may be using: use another device or, "+
		"to destroy that data, add --overwrite %s (for a pod that does not start, the chart value server.overwrite)", fingerprint)
}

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
