package metapb

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
)

// maxText bounds free text that a server reports, in bytes.
const maxText = 1024

// TruncateText shortens free text to a length that the metadata service accepts, and drops invalid
// UTF-8.
func TruncateText(s string) string { return text.Truncate(s, maxText) }

// IDTexts returns volume ids in the form that messages carry.
func IDTexts(ids []block.VolumeID) (texts []string) {
	for _, id := range ids {
		texts = append(texts, id.String())
	}
	return texts
}
