package rawdisk

import (
	"cmp"
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"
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
