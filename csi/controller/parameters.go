package controller

import (
	"cmp"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// parameters are the parsed parameters of a StorageClass.
type parameters struct {
	policy Policy
	fsType string // empty if unspecified
}

// metadataKeys are added by external-provisioner's --extra-create-metadata, and ignored.
var metadataKeys = []string{"csi.storage.k8s.io/pvc/name", "csi.storage.k8s.io/pvc/namespace", "csi.storage.k8s.io/pv/name"}

// secretKey matches the parameters that name a Secret. external-provisioner removes them from
// CreateVolume, but not from GetCapacity, and a class without capacity gets no pod scheduled.
var secretKey = regexp.MustCompile(`^csi\.storage\.k8s\.io/([a-z]+-)*secret-name(space)?$`)

// known indexes the policy table by StorageClass key.
var known = func() map[string]metapb.PolicyParameter {
	byKey := map[string]metapb.PolicyParameter{}
	for _, p := range metapb.PolicyParameters() {
		byKey[p.Key] = p
	}
	return byKey
}()

// reserved parameters are not implemented. They are rejected so that users do not rely on them.
var reserved = []string{"iops", "throughput"}

// parse rejects unknown keys and values, because ignoring one would hide a typing mistake.
func parse(given map[string]string) (parameters, error) {
	policy := &metapb.Policy{}
	for _, key := range slices.Sorted(maps.Keys(given)) {
		value := given[key]
		if slices.Contains(metadataKeys, key) || secretKey.MatchString(key) || key == "type" && value == metapb.AnyDiskType {
			continue
		}
		if slices.Contains(reserved, key) {
			return parameters{}, fmt.Errorf("%w: parameter %q is not supported by this version: remove it from the StorageClass", block.ErrInvalid, key)
		}
		if key == "kmsKeyId" {
			return parameters{}, fmt.Errorf("%w: parameter %q is not supported: put a passphrase in a Secret, and name it with the parameters "+
				"csi.storage.k8s.io/node-stage-secret-name and csi.storage.k8s.io/node-stage-secret-namespace", block.ErrInvalid, key)
		}
		k, ok := known[key]
		if !ok {
			return parameters{}, fmt.Errorf("%w: parameter %.80q is unknown; the valid parameters are %s", block.ErrInvalid, key, strings.Join(slices.Sorted(maps.Keys(known)), ", "))
		}
		if !k.Accepts(value) {
			return parameters{}, fmt.Errorf("%w: parameter %q is %.80q; it must be %s", block.ErrInvalid, key, value, k.Choices())
		}
		k.Set(policy, value)
	}
	fsType := policy.FsType
	policy.FsType = "" // it applies only to mounted volumes: see formats
	return parameters{policy: PolicyFromProto(policy), fsType: fsType}, nil
}

// agree returns ErrInvalid if a capability and the parameters name different file systems.
func (p parameters) agree(list []*csispec.VolumeCapability) error {
	for _, c := range list {
		if fs := c.GetMount().GetFsType(); fs != "" && p.fsType != "" && fs != p.fsType {
			return fmt.Errorf("%w: parameter %q is %s, but the volume capability names %s", block.ErrInvalid, driver.FSTypeKey, p.fsType, fs)
		}
	}
	return nil
}

// formats returns the file system that the capabilities or parameters name; "" for a raw volume.
func (p parameters) formats(list []*csispec.VolumeCapability) string {
	for _, c := range list {
		if m := c.GetMount(); m != nil {
			return cmp.Or(m.GetFsType(), p.fsType)
		}
	}
	return ""
}

// context returns the volume context: settings that a node does not get from the metadata service.
func (p parameters) context() map[string]string {
	if p.fsType == "" {
		return nil
	}
	return map[string]string{driver.FSTypeKey: p.fsType}
}
