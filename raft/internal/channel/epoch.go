package channel

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
)

// EpochHeader carries the metadata epoch of a calling server, unless that is the zero epoch.
const EpochHeader = "gabion-epoch"

// FormatEpoch returns the value of EpochHeader.
func FormatEpoch(e block.MetadataEpoch) string { return fmt.Sprintf("%d/%s", e.Number, e.ID) }

// ParseEpoch is the inverse of FormatEpoch.
func ParseEpoch(text string) (block.MetadataEpoch, error) {
	number, id, _ := strings.Cut(text, "/")
	n, badNumber := strconv.ParseUint(number, 10, 64)
	u, badID := block.ParseUUID(id)
	if badNumber != nil || badID != nil {
		return block.MetadataEpoch{}, fmt.Errorf("%w: the header %s must be NUMBER/UUID, not %.80q", block.ErrInvalid, EpochHeader, text)
	}
	return block.MetadataEpoch{Number: n, ID: u}, nil
}
