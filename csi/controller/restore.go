package controller

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/backup/succession"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// The StorageClass parameters of a restore. They are not part of the volume's policy.
const (
	restoreTargetKey    = succession.TargetKey
	restoreBackupKey    = succession.BackupKey
	restoreNamespaceKey = "restoreNamespace"
	restoreLiveKey      = "restoreLive" // it also applies to a claim whose data source is a backup

	// These need the backup "latest".
	restoreBeforeKey     = succession.BeforeKey
	restoreClusterKey    = succession.ClusterKey
	restoreIgnoreKey     = succession.IgnoreKey
	restoreMissingKey    = succession.MissingKey
	restoreRepositoryKey = "restoreRepository"
)

// latest is the value of restoreBackupKey that selects a backup by the claim's name.
const latest = "latest"

func selectionKeys() []string {
	return []string{restoreBeforeKey, restoreClusterKey, restoreIgnoreKey, restoreMissingKey, restoreRepositoryKey}
}

func restoreKeys() []string {
	return append(selectionKeys(), restoreBackupKey, restoreLiveKey, restoreNamespaceKey, restoreTargetKey)
}

// restoreKey returns the restore parameter that key spells, or "".
func restoreKey(key string) string {
	for _, k := range restoreKeys() {
		if fold(k) == fold(key) {
			return k
		}
	}
	return ""
}

// restoreValues returns the restore parameters by their standard spelling.
func restoreValues(given map[string]string) (map[string]string, error) {
	values := map[string]string{}
	for _, spelled := range slices.Sorted(maps.Keys(given)) {
		key, value := restoreKey(spelled), strings.TrimSpace(given[spelled])
		if key == "" {
			continue
		}
		if other, twice := values[key]; twice && other != value {
			return nil, fmt.Errorf("%w: parameter %q is given twice, as %.80q and %.80q", block.ErrInvalid, key, other, value)
		}
		values[key] = value
	}
	return values, nil
}

// backupOf returns the backup that a StorageClass names for a claim, or nil. If its id is latest, the
// selection finds the real one.
func backupOf(given map[string]string, claim *metapb.Claim) (*metapb.Load, selection, error) {
	values, err := restoreValues(given)
	if delete(values, restoreLiveKey); err != nil || len(values) == 0 {
		return nil, selection{}, err
	}
	b := &metapb.Load{Target: values[restoreTargetKey], Backup: values[restoreBackupKey]}
	if b.Target == "" || b.Backup == "" {
		return nil, selection{}, fmt.Errorf("%w: a restore needs the parameters %q, a backup target of the servers, and %q, either %q or an id from `gabion backup list --target TARGET`",
			block.ErrInvalid, restoreTargetKey, restoreBackupKey, latest)
	}
	if strings.EqualFold(b.Backup, latest) {
		s, err := selectionOf(values, claim)
		return &metapb.Load{Target: b.Target, Backup: latest}, s, err
	}
	for _, key := range selectionKeys() {
		if _, set := values[key]; set {
			return nil, selection{}, fmt.Errorf("%w: parameter %q needs %s: %s; remove it to restore a backup by its id", block.ErrInvalid, key, restoreBackupKey, latest)
		}
	}
	return b, selection{}, checkNamespace(values[restoreNamespaceKey], claim)
}

// restoresLive reports whether a StorageClass offers a volume before its restore has finished.
func restoresLive(given map[string]string) (bool, error) {
	values, _ := restoreValues(given) // backupOf reports the error
	value, set := values[restoreLiveKey]
	live, valid := units.ParseSwitch(value)
	if set && !valid {
		return false, fmt.Errorf("%w: parameter %q is %.80q; it must be true or false", block.ErrInvalid, restoreLiveKey, value)
	}
	return live, nil
}

// checkNamespace confines a class to one namespace, since every namespace can use every class.
func checkNamespace(namespace string, claim *metapb.Claim) error {
	switch {
	case namespace == "" && claim.Namespace != "":
		return fmt.Errorf("%w: a restore needs the parameter %q, the only namespace whose claims may read the backup", block.ErrInvalid, restoreNamespaceKey)
	case namespace != "" && claim.Namespace == "":
		return fmt.Errorf("%w: parameter %q cannot be enforced, because the request names no claim: run external-provisioner with --extra-create-metadata",
			block.ErrInvalid, restoreNamespaceKey)
	case namespace != claim.Namespace:
		return fmt.Errorf("%w: the StorageClass restores a backup only for namespace %.80q, not %.80q: use another class", block.ErrPermission, namespace, claim.Namespace)
	}
	return nil
}

// selectionOf parses the parameters of a restore by name. The namespace is optional, because a claim
// gets only backups of its own.
func selectionOf(values map[string]string, claim *metapb.Claim) (s selection, err error) {
	if claim.Namespace == "" || claim.Name == "" {
		return s, fmt.Errorf("%w: %s: %s needs the claim's name: run external-provisioner with --extra-create-metadata", block.ErrInvalid, restoreBackupKey, latest)
	}
	s.Target, s.Namespace, s.Name, s.repository = values[restoreTargetKey], claim.Namespace, claim.Name, strings.ToLower(values[restoreRepositoryKey])
	wrong := func(key, want string) error {
		return fmt.Errorf("%w: parameter %q is %.80q; it must be %s", block.ErrInvalid, key, values[key], want)
	}
	if value, set := values[restoreBeforeKey]; set {
		var valid bool
		if s.Before, valid = units.ParseTime(value, nil); !valid || s.Before.IsZero() {
			return s, wrong(restoreBeforeKey, `a time with a zone, such as 2026-01-02T15:04:05Z or "2026-01-02 16:04:05 +0100"`)
		}
	}
	if value, set := values[restoreClusterKey]; set {
		if s.Clusters, err = parseIDs(value); err != nil {
			return s, wrong(restoreClusterKey, "cluster ids from `gabion backup list --target TARGET`, separated by commas")
		}
	}
	if value, set := values[restoreIgnoreKey]; set {
		if s.Ignored, err = parseIDs(value); err != nil {
			return s, wrong(restoreIgnoreKey, "volume ids from the claim's events, separated by commas")
		}
	}
	if value, set := values[restoreMissingKey]; set {
		if s.OrEmpty = strings.EqualFold(value, "empty"); !s.OrEmpty && !strings.EqualFold(value, "wait") {
			return s, wrong(restoreMissingKey, "wait or empty")
		}
	}
	if namespace, set := values[restoreNamespaceKey]; set {
		return s, checkNamespace(namespace, claim)
	}
	return s, nil
}

func parseIDs(list string) (ids []string, err error) {
	for item := range strings.SplitSeq(list, ",") {
		id, err := block.ParseUUID(strings.ToLower(strings.TrimSpace(item)))
		if err != nil {
			return nil, err
		}
		ids = append(ids, id.String())
	}
	return ids, nil
}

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

func describeLoad(l *metapb.Load) string {
	return fmt.Sprintf("backup %q of target %q", l.GetBackup(), l.GetTarget())
}

// restoringError reports an unfinished restore. Its code, ABORTED, makes external-provisioner
// repeat the call even after the claim is deleted, so the volume is not leaked.
func restoringError(message string) error { return text.Error(driver.ErrPending, message) }

// restored returns nil once a volume may be offered. It deletes a volume whose restore has failed,
// because a final error tells the caller that no volume exists.
func (c *Controller) restored(ctx context.Context, v *metapb.Volume, requested *metapb.Load) error {
	if !v.Loading() {
		return nil
	}
	from, percent := describeLoad(requested), 100*v.Loaded()/max(v.GetSize(), 1)
	problem, failed := v.GetLoad().GetFailure(), v.GetLoad().GetPermanent()
	if v.GetLoad().GetSuspended() { // the volume may hold newer data, so only an operator may delete it
		problem, failed = fmt.Sprintf("a quorum recovery suspended the restore: see `gabion volume show %s`", v.GetId()), false
	}
	switch {
	case problem == "":
		return restoringError(fmt.Sprintf("restoring %s: %d%% done", from, percent))
	case !failed:
		return restoringError(fmt.Sprintf("restoring %s: waiting at %d%%: %s", from, percent, problem))
	}
	if err := c.delete(ctx, v); err != nil {
		return restoringError(fmt.Sprintf("restoring %s failed: %s; the incomplete volume is not deleted yet: %v", from, problem, err))
	}
	return fmt.Errorf("%w: restoring %s failed, and the incomplete volume was deleted: %s", block.ErrPrecondition, from, problem)
}
