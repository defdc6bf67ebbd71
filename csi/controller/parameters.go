package controller

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"strings"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/internal/kms"
	"github.com/gabion-storage/gabion/internal/block"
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
