package controller

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// parameters are a StorageClass's.
type parameters struct {
	policy Policy
	fsType string // "": not named
}

// A provisioner that was told to adds who the volume is for. Nobody asks here.
var metadataKeys = []string{"csi.storage.k8s.io/pvc/name", "csi.storage.k8s.io/pvc/namespace", "csi.storage.k8s.io/pv/name"}

// known indexes the policy table by StorageClass key.
var known = func() map[string]metapb.PolicyParameter {
	byKey := map[string]metapb.PolicyParameter{}
	for _, p := range metapb.PolicyParameters() {
		byKey[p.Key] = p
	}
	return byKey
}()

// later are parameters that will be there; until then nobody shall believe to have them.
var later = []string{"iops", "throughput"}

// parse reads parameters strictly: a word that means nothing would be believed to mean something.
func parse(given map[string]string) (parameters, error) {
	policy := &metapb.Policy{}
	for _, key := range slices.Sorted(maps.Keys(given)) {
		value := given[key]
		if slices.Contains(metadataKeys, key) {
			continue
		}
		if slices.Contains(later, key) {
			return parameters{}, fmt.Errorf("%w: parameter %q is not supported by this version: remove it from the StorageClass", block.ErrInvalid, key)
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

// agree returns ErrInvalid if a capability names another file system than the parameters do.
func (p parameters) agree(list []*csispec.VolumeCapability) error {
	for _, c := range list {
		if fs := c.GetMount().GetFsType(); fs != "" && p.fsType != "" && fs != p.fsType {
			return fmt.Errorf("%w: parameter %q is %s, but the volume capability names %s", block.ErrInvalid, driver.FSTypeKey, p.fsType, fs)
		}
	}
	return nil
}

// formats is the file system that capabilities and parameters name; "" for a raw volume.
func (p parameters) formats(list []*csispec.VolumeCapability) string {
	for _, c := range list {
		if m := c.GetMount(); m != nil {
			return cmp.Or(m.GetFsType(), p.fsType)
		}
	}
	return ""
}

// context is what a node needs to know of a volume besides what the metadata service tells it.
func (p parameters) context() map[string]string {
	if p.fsType == "" {
		return nil
	}
	return map[string]string{driver.FSTypeKey: p.fsType}
}
