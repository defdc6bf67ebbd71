package controller

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/server/block"
)

// Restorer is a VolumeService that honours Wish.Restore. CreateVolume returns at once, and the
// volume cannot be attached until its Restore is finished.
type Restorer interface {
	VolumeService
	// RestoresBackups only marks the implementation.
	RestoresBackups()
}

// Backup names a backup in one of the servers' targets. It is zero for none.
type Backup struct{ Target, ID string }

func (b Backup) String() string { return fmt.Sprintf("backup %q of target %q", b.ID, b.Target) }

// Restore is the state of an unfinished restore. It is zero once the volume can be used.
type Restore struct {
	Running bool
	Percent int
	Problem string // why it makes no progress, if known
	Failed  bool   // with Problem: no retry can succeed
}

// The StorageClass parameters of a restore. They are not part of the volume's policy.
const (
	restoreTargetKey    = "restoreTarget"
	restoreBackupKey    = "restoreBackup"
	restoreNamespaceKey = "restoreNamespace"
)

func restoreKeys() []string { return []string{restoreBackupKey, restoreNamespaceKey, restoreTargetKey} }

// restoreKey returns the restore parameter that key spells, or "".
func restoreKey(key string) string {
	for _, k := range restoreKeys() {
		if fold(k) == fold(key) {
			return k
		}
	}
	return ""
}

// backupOf returns the backup that a StorageClass names for a claim. Every namespace can use every
// class, so the class must also name the claim's namespace.
func backupOf(given map[string]string, claim Claim) (Backup, error) {
	values := map[string]string{}
	for _, spelled := range slices.Sorted(maps.Keys(given)) {
		key, value := restoreKey(spelled), strings.TrimSpace(given[spelled])
		if key == "" {
			continue
		}
		if other, twice := values[key]; twice && other != value {
			return Backup{}, fmt.Errorf("%w: parameter %q is given twice, as %.80q and %.80q", block.ErrInvalid, key, other, value)
		}
		values[key] = value
	}
	b, namespace := Backup{Target: values[restoreTargetKey], ID: values[restoreBackupKey]}, values[restoreNamespaceKey]
	switch {
	case len(values) == 0:
		return Backup{}, nil
	case b.Target == "" || b.ID == "":
		return Backup{}, fmt.Errorf("%w: a restore needs the parameters %q, a backup target of the servers, and %q, an id from `gabion backup list`",
			block.ErrInvalid, restoreTargetKey, restoreBackupKey)
	case namespace == "" && claim.Namespace != "":
		return Backup{}, fmt.Errorf("%w: a restore needs the parameter %q, the only namespace whose claims may read the backup", block.ErrInvalid, restoreNamespaceKey)
	case namespace != "" && claim.Namespace == "":
		return Backup{}, fmt.Errorf("%w: parameter %q cannot be enforced, because the request names no claim: run external-provisioner with --extra-create-metadata",
			block.ErrInvalid, restoreNamespaceKey)
	case namespace != claim.Namespace:
		return Backup{}, fmt.Errorf("%w: the StorageClass restores a backup only for namespace %.80q, not %.80q: use another class", block.ErrPermission, namespace, claim.Namespace)
	}
	return b, nil
}

// mayRestore checks a request that names a backup.
func (c *Controller) mayRestore(w Wish, hasSource bool) error {
	if hasSource {
		return fmt.Errorf("%w: the StorageClass restores %s, so the claim cannot also have a data source: use another class", block.ErrInvalid, w.Restore)
	}
	if _, ok := c.volumes.(Restorer); !ok {
		return fmt.Errorf("%w: parameter %q is not supported by this volume service", block.ErrInvalid, restoreBackupKey)
	}
	return nil
}

// restoringError reports an unfinished restore. It wraps driver.ErrPending without using its text.
// Its code, ABORTED, makes external-provisioner repeat the call even after the claim is deleted, so
// the volume is not leaked.
type restoringError string

func (e restoringError) Error() string { return string(e) }
func (restoringError) Unwrap() error   { return driver.ErrPending }

// restored returns nil once a volume may be offered. It deletes a volume whose restore has failed,
// because a final error tells the caller that no volume exists.
func (c *Controller) restored(ctx context.Context, v Volume, from Backup) error {
	r := v.Restore
	switch {
	case !r.Running:
		return nil
	case r.Problem == "":
		return restoringError(fmt.Sprintf("restoring %s: %d%% done", from, r.Percent))
	case !r.Failed:
		return restoringError(fmt.Sprintf("restoring %s: waiting at %d%%: %s", from, r.Percent, r.Problem))
	}
	if err := c.volumes.DeleteVolume(ctx, v.ID); err != nil {
		return restoringError(fmt.Sprintf("restoring %s failed: %s; the incomplete volume is not deleted yet: %v", from, r.Problem, err))
	}
	return fmt.Errorf("%w: restoring %s failed, and the incomplete volume was deleted: %s", block.ErrPrecondition, from, r.Problem)
}
