package image

import (
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
)

func FuzzDecodeJSON(f *testing.F) {
	id := Identity{Disk: block.DiskID{UUID: block.NewUUID()}, Cluster: labCluster, Format: 1, Geometry: block.Geometry{ExtentSize: extent}}
	f.Add(id.encode())
	d, _ := volume.Description{ID: volA, Name: "n\n\"", Size: 4096, Policy: map[string]string{"a": "b"}}.Encode()
	f.Add(d)
	f.Add([]byte(`{"type":"gabion-disk","format":9}`))
	f.Fuzz(func(t *testing.T, p []byte) {
		if id, err := decodeIdentity(p); err == nil {
			if again, err := decodeIdentity(id.encode()); err != nil || again != id {
				t.Fatalf("%+v became %+v, %v", id, again, err)
			}
		} else if !errors.Is(err, block.ErrCorrupt) && !errors.Is(err, block.ErrFormat) {
			t.Fatal(err)
		}
		if d, err := volume.DecodeDescription(p); err == nil {
			text, err := d.Encode()
			if err != nil && !errors.Is(err, block.ErrTooLarge) {
				t.Fatal(err)
			}
			if again, err2 := volume.DecodeDescription(text); err == nil && (err2 != nil || again.Name != d.Name || again.ID != d.ID) {
				t.Fatalf("%+v became %+v, %v", d, again, err2)
			}
		}
	})
}
