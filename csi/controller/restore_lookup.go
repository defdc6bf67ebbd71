package controller

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/backup/succession"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// selection is what a class asks of a restore by the claim's name.
type selection struct {
	succession.Selection
	repository string // empty: any
}

// choose returns the backup to restore, or zero if the claim starts empty.
func (s selection) choose(history []succession.Backup) (succession.Backup, error) {
	chosen, err := s.Choose(history)
	if err != nil {
		return succession.Backup{}, fmt.Errorf("%w: %v", block.ErrPrecondition, err)
	}
	return chosen, nil
}

// chooseByClaim replaces the backup "latest" in an order with the one that its selection finds.
func (c *Controller) chooseByClaim(ctx context.Context, o *order) error {
	target := o.Load.Target
	if err := c.repeatChoice(ctx, o, target, o.byName.OrEmpty); !errors.Is(err, block.ErrNotFound) {
		return err
	}
	list, err := c.candidates(ctx, o, target)
	if err != nil {
		return err
	}
	chosen, err := o.byName.choose(backup.History(list, o.Claim.Text()))
	i := slices.IndexFunc(list, func(b backup.Backup) bool { return b.ID == chosen.ID })
	if err != nil || i < 0 {
		o.Load = nil
		return err
	}
	o.Size = max(o.Size, restoredSize(list[i])) // the claim may have been expanded since its manifest was written
	return o.restore(target, list[i])
}

// candidates lists the backups from which an order's selection chooses.
func (c *Controller) candidates(ctx context.Context, o *order, target string) ([]backup.Backup, error) {
	claim, repository := o.Claim.Text(), o.byName.repository
	// A schedule starts a new repository in a mistyped location, so only its id shows that the
	// absence of a backup means something.
	if o.byName.OrEmpty && repository == "" {
		_, mismatch := c.targets.search(ctx, target, "none", claim) // the error names the repository
		return nil, fmt.Errorf("%w: %s: empty needs the parameter %q, the id of the repository with the backups (%v)",
			block.ErrPrecondition, restoreMissingKey, restoreRepositoryKey, mismatch)
	}
	key := fmt.Sprintf("listing the backups of target %q (repository: %s) for volume %q", target, cmp.Or(repository, "any"), o.Name)
	return c.tasks.await(ctx, key, func(ctx context.Context) ([]backup.Backup, error) {
		list, err := c.targets.search(ctx, target, repository, claim)
		if err != nil {
			return nil, targetError(target, err)
		}
		return list, nil
	})
}

// chooseByHandle adds the backup of a VolumeSnapshot to an order.
func (c *Controller) chooseByHandle(ctx context.Context, o *order, id string) error {
	h, err := parseHandle(id)
	if err != nil {
		return err
	}
	if err := c.repeatChoice(ctx, o, h.target, false); !errors.Is(err, block.ErrNotFound) {
		return err
	}
	b, err := c.lookUp(ctx, h, fmt.Sprintf("volume %q", o.Name))
	if err != nil {
		return err
	}
	if !isFinished(b) {
		return fmt.Errorf("%w: backup %s is unfinished or incomplete: see `gabion backup list --target %s`", block.ErrPrecondition, b.ID, h.target)
	}
	if o.sizes.required == 0 {
		o.Size = restoredSize(b)
	}
	return o.restore(h.target, b)
}

// repeatChoice completes an order from the volume that an earlier call created, or returns
// ErrNotFound. The choice of the backup therefore stands, whatever has happened to the target since.
func (c *Controller) repeatChoice(ctx context.Context, o *order, target string, orEmpty bool) error {
	v, err := c.named(ctx, o.Name)
	if err != nil {
		return err
	}
	switch load := v.GetLoad(); {
	case load.GetTarget() == target:
		o.Load = &metapb.Load{Target: target, Backup: load.GetBackup()}
	case orEmpty && load.GetTarget() == "" && load.GetBackup() == "":
		o.Load = nil
	default:
		return fmt.Errorf("%w: volume %q exists, and is not restored from target %q", block.ErrExists, v.GetName(), target)
	}
	o.Policy.BlockSize = cmp.Or(o.Policy.BlockSize, v.GetPolicy().GetBlockSize())
	return nil
}

// restore makes a backup the content of an order, and checks that it fits.
func (o *order) restore(target string, b backup.Backup) error {
	size, blockSize := restoredSize(b), uint32(b.BlockSize)
	o.Load, o.Policy.BlockSize = &metapb.Load{Target: target, Backup: b.ID}, cmp.Or(o.Policy.BlockSize, blockSize)
	switch {
	case o.Size < size || !o.sizes.has(o.Size):
		return outOfRange("%s has %s, and its volume cannot be smaller: request at least that size", describeLoad(o.Load), block.FormatSize(size))
	case o.Policy.Encrypted != b.Encrypted || o.Policy.BlockSize != blockSize:
		return fmt.Errorf(`%w: %s needs a StorageClass with encrypted: "%t" and blockSize: "%d"`, block.ErrInvalid, describeLoad(o.Load), b.Encrypted, blockSize)
	}
	return nil
}
