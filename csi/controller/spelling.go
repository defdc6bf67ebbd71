package controller

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/internal/kms"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
)

var separators = strings.NewReplacer("-", "", "_", "")

// fold reduces the spellings of a key to one: "on-full", "onFull" and " ON_FULL " are equal.
func fold(key string) string {
	return separators.Replace(strings.ToLower(strings.TrimSpace(key)))
}

// shortFSTypeKey is the spelling of driver.FSTypeKey that most StorageClasses use.
const shortFSTypeKey = "fsType"

// known indexes the policy table and kmsKeyId by folded key.
var known = func() map[string]metapb.PolicyParameter {
	byKey := map[string]metapb.PolicyParameter{}
	for _, p := range metapb.PolicyParameters() {
		byKey[fold(p.Key)] = p
	}
	byKey[fold(shortFSTypeKey)] = byKey[fold(driver.FSTypeKey)]
	byKey[fold(kms.KeyID)] = metapb.PolicyParameter{Key: kms.KeyID} // only the volume context holds it
	return byKey
}()

// foreignKeys maps the folded keys of other drivers to the nearest parameter. They are suggested
// and not accepted, because their values and meanings differ.
var foreignKeys = map[string]string{
	"numberofreplicas": "replicas", "repl": "replicas", "replicacount": "replicas", "placementcount": "replicas", "autoplace": "replicas",
	"diskselector": "type", "disktype": "type", "volumetype": "type", "storagepool": "type", "skuname": "type",
	"encryption": "encrypted", "secure": "encrypted",
	"encryptionkmsid": kms.KeyID, "diskencryptionkmskey": kms.KeyID, "diskencryptionsetid": kms.KeyID,
	"iopspergb": "iops", "provisionediopsoncreate": "iops", "diskiopsreadwrite": "iops",
	"provisionedthroughputoncreate": "throughput", "diskmbpsreadwrite": "throughput",
	"failuredomain": "spread", "datalocality": "locality", "filesystem": shortFSTypeKey,
	"frombackup": restoreBackupKey, "restorefrom": restoreBackupKey, "restore": restoreBackupKey,
}

// describeUnknown names a key that is no parameter, with the one that was probably meant.
func describeUnknown(key string) string {
	message := fmt.Sprintf("parameter %.80q is unknown", key)
	if meant := suggest(fold(key)); meant != "" {
		message += fmt.Sprintf(" (did you mean %q?)", meant)
	}
	return message
}

// suggest returns the parameter that a folded key resembles, or "".
func suggest(key string) string {
	// LINSTOR, for one, prefixes its keys with the driver's name.
	if meant, ok := foreignKeys[key[strings.LastIndexByte(key, '/')+1:]]; ok {
		return meant
	}
	meant, best := "", min(2, len(key)/3)+1
	for _, k := range slices.Sorted(maps.Keys(known)) {
		if max(len(key)-len(k), len(k)-len(key)) >= best {
			continue
		}
		if d := text.EditDistance(key, k); d < best {
			meant, best = known[k].Key, d
		}
	}
	return meant
}
