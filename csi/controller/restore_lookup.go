package controller

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
)

// byClaim replaces the backup "latest" in a request with the one that the selection finds.
func (c *Controller) byClaim(ctx context.Context, w Wish, sizes span, s selection) (Wish, error) {
	if err := c.needBackups(restoreBackupKey + ": " + latest); err != nil {
		return w, err
	}
	target := w.Restore.Target
	if repeated, err := c.repeated(ctx, w, target, s.OrEmpty); !errors.Is(err, block.ErrNotFound) {
		return repeated, err
	}
	records, err := c.ofClaim(ctx, w.Name, target, s)
	if err != nil {
		return w, err
	}
	r, err := s.choose(records)
	if err != nil || r.ID == "" {
		w.Restore = Backup{}
		return w, err
	}
	w.Size = max(w.Size, r.Size) // the claim may have been expanded since its manifest was written
	return w.filled(target, r, sizes)
}

// ofClaim lists the backups from which the selection chooses for a volume.
func (c *Controller) ofClaim(ctx context.Context, name, target string, s selection) ([]BackupRecord, error) {
	// A schedule starts a new repository in a mistyped location, so only its id shows that the
	// absence of a backup means something.
	if s.OrEmpty && s.repository == "" {
		_, mismatch := c.Backups.OfClaim(ctx, target, "none", s.claim()) // the error names the repository
		return nil, fmt.Errorf("%w: %s: empty needs the parameter %q, the id of the repository with the backups (%v)",
			block.ErrPrecondition, restoreMissingKey, restoreRepositoryKey, mismatch)
	}
	key := fmt.Sprintf("listing the backups of target %q (repository: %s) for volume %q", target, cmp.Or(s.repository, "any"), name)
	return c.tasks.await(ctx, key, func(ctx context.Context) ([]BackupRecord, error) {
		records, err := c.Backups.OfClaim(ctx, target, s.repository, s.claim())
		if err != nil {
			return nil, targetError(target, err)
		}
		return records, nil
	})
}

// byHandle adds the backup of a VolumeSnapshot to a request.
func (c *Controller) byHandle(ctx context.Context, w Wish, sizes span, id string) (Wish, error) {
	h, err := c.parseHandle(id)
	if err != nil {
		return w, err
	}
	if _, ok := c.volumes.(Restorer); !ok {
		return w, fmt.Errorf("%w: this volume service does not restore backups", block.ErrInvalid)
	}
	if repeated, err := c.repeated(ctx, w, h.target, false); !errors.Is(err, block.ErrNotFound) {
		return repeated, err
	}
	r, err := c.lookUp(ctx, h, fmt.Sprintf("volume %q", w.Name))
	if err != nil {
		return w, err
	}
	if !r.Finished {
		return w, fmt.Errorf("%w: backup %s is unfinished or incomplete: see `gabion backup list --target %s`", block.ErrPrecondition, r.ID, h.target)
	}
	if sizes.required == 0 {
		w.Size = r.Size
	}
	return w.filled(h.target, r, sizes)
}

// repeated completes a request from the volume that an earlier call created, or returns ErrNotFound.
// The choice of the backup therefore stands, whatever has happened to the target since.
func (c *Controller) repeated(ctx context.Context, w Wish, target string, orEmpty bool) (Wish, error) {
	v, err := c.volumes.VolumeByName(ctx, w.Name)
	if err != nil {
		return w, err
	}
	if w.Restore, err = c.Backups.Origin(ctx, v.ID); err != nil {
		return w, err
	}
	if w.Restore.Target != target && (w.Restore != Backup{} || !orEmpty) {
		return w, fmt.Errorf("%w: volume %q exists, and is not restored from target %q", block.ErrExists, v.Name, target)
	}
	w.Policy.BlockSize = cmp.Or(w.Policy.BlockSize, v.Policy.BlockSize)
	return w, nil
}

// filled adds a backup to a request, and checks that it fits.
func (w Wish) filled(target string, r BackupRecord, sizes span) (Wish, error) {
	w.Restore, w.Policy.BlockSize = Backup{Target: target, ID: r.ID}, cmp.Or(w.Policy.BlockSize, r.BlockSize)
	switch {
	case w.Size < r.Size || !sizes.has(w.Size):
		return w, outOfRange("%s has %s, and its volume cannot be smaller: request at least that size", w.Restore, block.FormatSize(r.Size))
	case w.Policy.Encrypted != r.Encrypted || w.Policy.BlockSize != r.BlockSize:
		return w, fmt.Errorf(`%w: %s needs a StorageClass with encrypted: "%t" and blockSize: "%d"`, block.ErrInvalid, w.Restore, r.Encrypted, r.BlockSize)
	}
	return w, nil
}
