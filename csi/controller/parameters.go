package controller

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/internal/kms"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// parameters are the parsed parameters of a StorageClass and a VolumeAttributesClass.
type parameters struct {
	policy   *metapb.Policy
	fsType   string // empty if unspecified
	kmsKeyID string // empty: a passphrase, if the policy encrypts
}

// combine reads the parameters of both classes. The mutable ones take precedence, as CSI requires.
func combine(given, mutable map[string]string) (settings, error) {
	s, err := storageClass.read(given)
	overrides, mutableErr := attributesClass.read(mutable)
	if mutableErr != nil {
		mutableErr = fmt.Errorf("in the VolumeAttributesClass: %w", mutableErr)
	}
	if err := errors.Join(err, mutableErr); err != nil {
		return nil, err
	}
	maps.Copy(s, overrides)
	return s, nil
}

// parse returns empty parameters with an error.
func parse(given, mutable map[string]string) (parameters, error) {
	s, err := combine(given, mutable)
	return s.parameters(), err
}

func (s settings) parameters() parameters {
	policy := s.policy()
	fsType := policy.FsType
	policy.FsType = "" // it applies only to mounted volumes: see formats
	backupPolicy := policy.BackupPolicy
	policy.DropRemovedLimits()
	policy.BackupPolicy = backupPolicy // a repeated clone compares an explicit "inherit" too
	return parameters{policy: policy, fsType: fsType, kmsKeyID: s[kms.KeyID]}
}

// fsTypeOf returns the file system that a capability names. external-provisioner copies it from the
// StorageClass as the user typed it.
func fsTypeOf(c *csispec.VolumeCapability) string {
	return strings.ToLower(strings.TrimSpace(c.GetMount().GetFsType()))
}

// agree returns ErrInvalid if a capability and the parameters name different file systems.
func (p parameters) agree(list []*csispec.VolumeCapability) error {
	for _, c := range list {
		if fs := fsTypeOf(c); fs != "" && p.fsType != "" && fs != p.fsType {
			return fmt.Errorf("%w: parameter %q is %s, but the volume capability names %s", block.ErrInvalid, driver.FSTypeKey, p.fsType, fs)
		}
	}
	return nil
}

// formats returns the file system that the capabilities or parameters name; "" for a raw volume.
func (p parameters) formats(list []*csispec.VolumeCapability) string {
	for _, c := range list {
		if c.GetMount() != nil {
			return cmp.Or(fsTypeOf(c), p.fsType)
		}
	}
	return ""
}

// context returns the volume context: settings that a node does not get from the metadata service,
// or must not take on trust from it.
func (p parameters) context() map[string]string {
	context := map[string]string{}
	if p.fsType != "" {
		context[driver.FSTypeKey] = p.fsType
	}
	if p.policy.Encrypted {
		context[driver.EncryptedKey] = "true"
	}
	if p.kmsKeyID != "" {
		context[kms.KeyID] = p.kmsKeyID
	}
	return context
}

// The keys that external-provisioner's --extra-create-metadata adds.
const (
	claimNameKey      = "csi.storage.k8s.io/pvc/name"
	claimNamespaceKey = "csi.storage.k8s.io/pvc/namespace"
	volumeNameKey     = "csi.storage.k8s.io/pv/name"
)

// secretKey matches the parameters that name a Secret. external-provisioner removes them from
// CreateVolume, but not from GetCapacity, and a class without capacity gets no pod scheduled.
var secretKey = regexp.MustCompile(`^csi\.storage\.k8s\.io/([a-z]+-)*secret-name(space)?$`)

// isSidecarKey reports whether a key belongs to the sidecars. They know one spelling only, so
// ignoring any other would hide a mistake.
func isSidecarKey(key string) bool {
	return key == claimNameKey || key == claimNamespaceKey || key == volumeNameKey || secretKey.MatchString(key)
}

// settings are valid parameter values in the spelling of the policy table, by the table's key.
type settings map[string]string

// class says which parameters a map may hold.
type class int

const (
	storageClass    class = iota // all of them
	attributesClass              // those that can change on an existing volume
)

func (c class) takes(p metapb.PolicyParameter) bool { return c == storageClass || p.Online }

func (c class) keys() string {
	var keys []string
	for _, p := range metapb.PolicyParameters() {
		if c.takes(p) {
			keys = append(keys, p.Key)
		}
	}
	if c == storageClass {
		keys = append(append(keys, kms.KeyID), restoreKeys()...)
	}
	slices.Sort(keys)
	return strings.Join(keys, ", ")
}

// maxProblems bounds the length of a refusal.
const maxProblems = 32

// read accepts any spelling of keys and values. It refuses unknown ones, because ignoring one would
// hide a typing mistake, and names all problems in one error.
func (c class) read(given map[string]string) (settings, error) {
	s, spelled := settings{}, map[string]string{}
	var problems []string
	wrongKey := false
	for _, key := range slices.Sorted(maps.Keys(given)) {
		restores := restoreKey(key) != "" // backupOf reads these
		if isSidecarKey(key) || restores && c == storageClass {
			continue
		}
		p, ok := known[fold(key)]
		value, valid := canonical(p, given[key])
		switch other, twice := spelled[p.Key]; {
		case !ok && len(problems) >= maxProblems: // only counted, so it needs no suggestion
			problems, wrongKey = append(problems, ""), true
		case !ok && !restores:
			problems, wrongKey = append(problems, describeUnknown(key)), true
		case !c.takes(p):
			problems, wrongKey = append(problems, fmt.Sprintf("parameter %.80q cannot change on an existing volume", key)), true
		case !valid:
			problems = append(problems, fmt.Sprintf("parameter %.80q is %.80q; it must be %s", key, given[key], choices(p)))
		case twice && s[p.Key] != value:
			problems = append(problems, fmt.Sprintf("parameters %.80q and %.80q are the same setting, but one is %s and the other %s", other, key, s[p.Key], value))
		default:
			s[p.Key], spelled[p.Key] = value, key
		}
	}
	if s[kms.KeyID] != "" {
		if s["encrypted"] == "false" {
			problems = append(problems, fmt.Sprintf("parameter %q encrypts the volume, but %q is false: remove one of them", spelled[kms.KeyID], spelled["encrypted"]))
		}
		s["encrypted"] = "true"
	}
	if len(problems) == 0 {
		return s, nil
	}
	if more := len(problems) - maxProblems; more > 0 {
		problems = append(problems[:maxProblems], fmt.Sprintf("%d more parameters are wrong", more))
	}
	if wrongKey {
		problems = append(problems, "the valid parameters are "+c.keys())
	}
	return nil, fmt.Errorf("%w: %s", block.ErrInvalid, strings.Join(problems, "; "))
}

func choices(p metapb.PolicyParameter) string {
	if p.Key == kms.KeyID {
		return "the name of a Vault or OpenBao transit key: up to 128 letters, digits and underscores, with hyphens or dots between them"
	}
	return p.Choices()
}

// canonical returns a value as the policy table spells it, and whether it is valid.
func canonical(p metapb.PolicyParameter, value string) (string, bool) {
	typed := strings.TrimSpace(value)
	if p.Key == kms.KeyID {
		return typed, kms.ValidName(typed)
	}
	typed = p.Respell(typed)
	value = strings.ToLower(typed)
	if p.Key == "type" && value == metapb.AnyDiskType || p.Unset != "" && value == p.Unset {
		return value, true
	}
	if strings.HasSuffix(p.Key, "Schedule") { // only the case shows that 1M is ambiguous
		value = typed
	}
	if !p.Accepts(value) {
		return "", false
	}
	policy := &metapb.Policy{}
	p.Set(policy, value)
	return p.Get(policy), true
}

func (s settings) anyDiskType() bool { return s["type"] == metapb.AnyDiskType }

// policy returns a policy in which only the given parameters are set.
func (s settings) policy() *metapb.Policy {
	policy := &metapb.Policy{}
	for key, value := range s {
		if key != kms.KeyID {
			known[fold(key)].Set(policy, value)
		}
	}
	if s.anyDiskType() {
		policy.DiskType = ""
	}
	return policy
}

// unmetBy describes the given parameters that a policy does not have, or returns "". It ignores the
// file system, which a volume capability may also name.
func (s settings) unmetBy(actual *metapb.Policy) string {
	var list []string
	for _, d := range actual.Differences(s.policy()) {
		if s[d.Key] != "" && d.Requested != "" && d.Key != driver.FSTypeKey {
			list = append(list, fmt.Sprintf("%s is %s, not %s", d.Key, cmp.Or(d.Actual, "any"), d.Requested))
		}
	}
	return strings.Join(list, ", ")
}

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
