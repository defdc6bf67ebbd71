package volume

import (
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func FuzzDecodeDescription(f *testing.F) {
	id := block.VolumeID{UUID: block.UUID{0xa}}
	f.Add(testkit.Must(Description{ID: id, Name: "n\n\"", Size: 4096, Policy: map[string]string{"a": "b"}}.Encode()))
	f.Add([]byte(`{"type":"gabion-volume","format":9}`))
	f.Fuzz(func(t *testing.T, p []byte) {
		d, err := decodeDescription(p)
		if err != nil {
			return
		}
		text, err := d.Encode()
		if errors.Is(err, block.ErrTooLarge) {
			return
		}
		testkit.Check(t, err)
		if again, err := decodeDescription(text); err != nil || again.Name != d.Name || again.ID != d.ID {
			t.Fatalf("%+v became %+v, %v", d, again, err)
		}
	})
}
