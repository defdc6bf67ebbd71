package controller

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/internal/backup/succession"
	"github.com/gabion-storage/gabion/internal/block"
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
