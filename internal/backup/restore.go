package backup

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

const (
	holeSize  = 64 << 10 // the smallest run of zeros that WriteSparse does not write
	maxDamage = 1000     // entries in a Report
)

// RestoreOptions are the optional arguments of Restore.
type RestoreOptions struct {
	From     int64 // a Progress.Offset of an earlier attempt with the same sink
	Progress ProgressFunc
	// AllowIncomplete accepts an Incomplete backup, and skips damaged objects. If the sink then
	// lacks a range, Restore returns an *IncompleteError.
	AllowIncomplete bool
}

// Restore writes the non-zero parts of a finished backup to the sink. It verifies every object
// before it uses it, and stops at the first one that is missing or corrupt.
func (r *Repository) Restore(ctx context.Context, id string, sink Sink, options RestoreOptions) error {
	k, err := r.loadFinished(ctx, id)
	if err != nil {
		return err
	}
	if err := k.public().CheckWhole(); err != nil && !options.AllowIncomplete {
		return err
	}
	if options.From < 0 || options.From > k.Size {
		return fmt.Errorf("%w: cannot resume at offset %d, since backup %s has %d bytes", block.ErrInvalid, options.From, id, k.Size)
	}
	s := scan{r: r, known: k, from: options.From, notify: options.Progress, gaps: slices.Clone(k.missing()), badSectors: options.AllowIncomplete}
	s.use = func(ctx context.Context, chunk []byte, offset int64) error {
		return WriteSparse(ctx, sink, chunk, offset)
	}
	defer func() { _ = s.record(ctx) }() // the credentials may be read-only, which Verify reports
	s.damage = func(d Damage, lost Ranges) error {
		if options.AllowIncomplete {
			s.gaps.Add(lost...)
			return nil
		}
		return fmt.Errorf("%w: backup %s: object %s %s (%s); `gabion backup verify %[2]s --target TARGET` lists all damage, and %[6]s",
			block.ErrCorrupt, id, d.Object, d.Problem, d.extent(), restoreTheRest(id))
	}
	if err := s.run(ctx); err != nil {
		return err
	}
	return s.gaps.Err()
}

func restoreTheRest(id string) string {
	return "`gabion backup restore " + id + " NAME --allow-incomplete --target TARGET` restores the rest"
}

// CheckWhole returns ErrCorrupt for an Incomplete backup.
func (b Backup) CheckWhole() error {
	if b.State != Incomplete {
		return nil
	}
	return fmt.Errorf("%w: backup %s is incomplete: it lacks %v, which the volume had lost; %s", block.ErrCorrupt, b.ID, b.Missing, restoreTheRest(b.ID))
}

// WriteSparse writes data to a sink, except for its 64 KiB units of zeros.
func WriteSparse(ctx context.Context, sink Sink, data []byte, offset int64) error {
	for start := 0; start < len(data); {
		end := start
		for end < len(data) && !isZero(data[end:min(end+holeSize, len(data))]) {
			end = min(end+holeSize, len(data))
		}
		if end > start {
			if err := sink.WriteAt(ctx, data[start:end], offset+int64(start)); err != nil {
				return err
			}
		}
		start = end + holeSize
	}
	return nil
}

// Report is the result of Verify.
type Report struct {
	Objects int64    `json:"objects"`           // index objects, chunks and patches that were checked
	Bytes   int64    `json:"bytes"`             // of volume data that is intact
	Damaged int64    `json:"damaged"`           // objects that are missing or corrupt
	Damage  []Damage `json:"damage"`            // the first 1,000 of them
	Missing Ranges   `json:"missing,omitempty"` // what an Incomplete backup never had
}

// Damage is a missing or corrupt object, and the range of the volume that depends on it.
type Damage struct {
	Object  string `json:"object"` // its name, relative to the target
	Offset  int64  `json:"offset"`
	Length  int64  `json:"length"`
	Problem string `json:"problem"` // continues "The object ..."
	// Lost is how many bytes of the range depend on the object. Other objects supply the rest.
	Lost int64 `json:"lost_bytes"`
}

func (d Damage) extent() string {
	if d.Lost < d.Length {
		return fmt.Sprintf("%d of the %d bytes at offset %d", d.Lost, d.Length, d.Offset)
	}
	return fmt.Sprintf("%d bytes at offset %d", d.Length, d.Offset)
}

// Verify reads and checks every object of a finished backup. If some are damaged, it returns the
// report together with ErrCorrupt, and records the damage. An Incomplete backup fails too.
func (r *Repository) Verify(ctx context.Context, id string, progress ProgressFunc) (Report, error) {
	report := Report{Damage: []Damage{}}
	add := func(d Damage, _ Ranges) error {
		if report.Damaged++; len(report.Damage) < maxDamage {
			report.Damage = append(report.Damage, d)
		}
		return nil
	}
	k, err := r.loadFinished(ctx, id)
	if d, ok := errors.AsType[*damageError](err); ok {
		return Report{Damaged: 1, Damage: []Damage{{Object: d.key, Problem: d.problem}}}, err
	} else if err != nil {
		return report, err
	}
	s := scan{r: r, known: k, notify: progress, damage: add, badSectors: true}
	_, err = s.read(ctx, k.id.record(startRecord), func() (record, error) { return r.readRecord(ctx, k.id, startRecord) })
	if err = s.check(err); err == nil {
		err = s.run(ctx)
	}
	report.Objects, report.Bytes = s.objects, s.progress.Data
	if err != nil {
		return report, err
	}
	if report.Missing = k.missing(); report.Damaged == 0 {
		_ = r.writeScrub(ctx, k, Scrub{Offset: k.Size}) // the credentials may be read-only
		return report, k.public().CheckWhole()
	}
	remedy := "the volume's next backup will upload that data again"
	if s.record(ctx) != nil {
		remedy = "the damage could not be recorded, so make the volume's next backup a full one"
	}
	first := report.Damage[0]
	return report, fmt.Errorf("%w: backup %s: object %s %s (damaged objects: %d); %s", block.ErrCorrupt, id, first.Object, first.Problem, report.Damaged, remedy)
}

func (r *Repository) loadFinished(ctx context.Context, text string) (known, error) {
	id, err := parseID(text)
	if err != nil {
		return known{}, err
	}
	k, err := r.load(ctx, id)
	switch k = k.salvaged(); {
	case err != nil:
		return known{}, err
	case k.state == Unreadable:
		return known{}, fmt.Errorf("backup %s: %w", id, k.problem)
	case k.state == Unfinished:
		return known{}, fmt.Errorf("%w: backup %s is unfinished (object %s is missing); back up its snapshot again to finish it, or delete it",
			block.ErrPrecondition, id, id.record(manifestRecord))
	}
	return k, nil
}
