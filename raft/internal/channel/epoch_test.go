package channel

import (
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
)

func FuzzParseEpoch(f *testing.F) {
	f.Add(FormatEpoch(block.MetadataEpoch{Number: 3, ID: block.UUID{1}}))
	f.Add("-1/")
	f.Fuzz(func(t *testing.T, text string) {
		e, err := ParseEpoch(text)
		if errors.Is(err, block.ErrInvalid) {
			return
		}
		if again, errAgain := ParseEpoch(FormatEpoch(e)); err != nil || errAgain != nil || again != e {
			t.Fatalf("%q: %v, %v; then %v, %v", text, e, err, again, errAgain)
		}
	})
}
