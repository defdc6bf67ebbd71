package metapb

import (
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
)

// EncryptionHeaderSize is the space that the LUKS2 header takes at the start of an encrypted volume.
// Sizes in this API include it; sizes that users give and see do not.
const EncryptionHeaderSize = 16 << 20

// headerSize returns the bytes of a volume with this policy that its user cannot use.
func (x *Policy) headerSize() int64 {
	if x.GetEncrypted() {
		return EncryptionHeaderSize
	}
	return 0
}

// UsableSize converts a size of this API to the one that users see.
func (x *Policy) UsableSize(stored int64) int64 { return max(0, stored-x.headerSize()) }

// StoredSize is the inverse of UsableSize. It keeps 0, which means an inherited size. ErrTooLarge:
// the size leaves no room for the header.
func (x *Policy) StoredSize(usable int64) (int64, error) {
	if usable <= 0 || !x.GetEncrypted() {
		return usable, nil
	}
	if most := x.UsableSize(block.MaxVolumeSize); usable > most {
		return 0, fmt.Errorf("%w: %d bytes; the largest encrypted volume has %d, because its header takes %s",
			block.ErrTooLarge, usable, most, block.FormatSize(EncryptionHeaderSize))
	}
	return usable + EncryptionHeaderSize, nil
}
