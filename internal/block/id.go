package block

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"strings"
	"uuid"
)

// UUID is a 128-bit identity, random (version 4) when made by NewUUID. Its
// only text form is lower-case 8-4-4-4-12 hexadecimal, so that a checked
// identity is always safe as a file name.
type UUID [16]byte

// NewUUID returns a random version 4 UUID.
func NewUUID() UUID { return UUID(uuid.NewV4()) }

// ParseUUID accepts the canonical text form only. Anything else is ErrInvalid.
func ParseUUID(s string) (UUID, error) {
	u, err := uuid.Parse(s)
	if err != nil || len(s) != 36 { // the other forms that Parse accepts have other lengths
		return UUID{}, fmt.Errorf("%w: %.40q is not a UUID", ErrInvalid, s)
	}
	if strings.ToLower(s) != s {
		return UUID{}, fmt.Errorf("%w: %.40q is not a UUID in lower case", ErrInvalid, s)
	}
	return UUID(u), nil
}

// String returns the canonical text form.
func (u UUID) String() string { return uuid.UUID(u).String() }

// IsZero reports whether u is the absent identity.
func (u UUID) IsZero() bool { return u == UUID{} }

// Compare orders identities as their text forms are.
func (u UUID) Compare(v UUID) int { return bytes.Compare(u[:], v[:]) }

// MarshalText implements encoding.TextMarshaler.
func (u UUID) MarshalText() ([]byte, error) { return []byte(u.String()), nil }

// UnmarshalText implements encoding.TextUnmarshaler; see ParseUUID.
func (u *UUID) UnmarshalText(b []byte) error {
	v, err := ParseUUID(string(b))
	if err == nil {
		*u = v
	}
	return err
}

// The id types. They are distinct and comparable, so that the compiler rejects a mix-up.
type (
	ClusterID    struct{ UUID } // chosen at bootstrap
	VolumeID     struct{ UUID } // a virtual disk; never reused
	DiskID       struct{ UUID } // one directory on one local file system
	AttachmentID struct{ UUID } // one consumer node's right to connect
)

// MetadataEpoch names one history of a cluster's metadata. A cluster starts in the zero epoch, and
// each quorum recovery starts another. See raft/consensus/RECOVERY.md.
type MetadataEpoch struct {
	Number uint64 `json:"number"` // orders epochs
	ID     UUID   `json:"id"`     // random; tells apart two recoveries that chose the same number
}

// IsZero reports whether the cluster was never recovered.
func (e MetadataEpoch) IsZero() bool { return e == MetadataEpoch{} }

// String returns the number and the start of the id, for messages.
func (e MetadataEpoch) String() string {
	if e.IsZero() {
		return "0"
	}
	return fmt.Sprintf("%d (%.8s)", e.Number, e.ID)
}

// InEpoch returns the id that servers present to each other on the Raft and replica ports. It
// differs between epochs, and is the cluster's own id in the zero epoch.
func (c ClusterID) InEpoch(e MetadataEpoch) ClusterID {
	if !e.IsZero() {
		sum := sha256.Sum256(append(c.UUID[:], e.ID[:]...))
		copy(c.UUID[:], sum[:])
	}
	return c
}
