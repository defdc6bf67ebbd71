// Package kms holds what the CSI services share about volumes whose key a key service wraps.
// csi/luks/DESIGN.md describes them.
package kms

import (
	"regexp"
	"strings"
)

const (
	// KeyID is the parameter of a StorageClass, and the key of the volume context, that names the
	// transit key.
	KeyID = "kmsKeyId"
	// AttachmentPrefix precedes the attachment's id in the publish context of such a volume. A node
	// plugin that would ignore KeyID, and format the volume with a passphrase, refuses that id.
	AttachmentPrefix = "kms:"
)

var keyName = regexp.MustCompile(`^\w([\w.-]{0,126}\w)?$`)

// ValidName reports whether a transit key, or a segment of a mount or a namespace, can have the name.
// The name is then safe in a URL's path.
func ValidName(name string) bool { return keyName.MatchString(name) }

// NamesKeys reports whether a key of a volume context or a Secret holds names of transit keys.
// These are not secret, and errors must show them.
func NamesKeys(key string) bool {
	return key == KeyID || key == "previousKmsKeyId" || strings.HasPrefix(key, KeyID+".")
}
