package image

import (
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
)

func FuzzDecodeJSON(f *testing.F) {
	id := Identity{Disk: block.DiskID{UUID: block.NewUUID()}, Cluster: labCluster, Format: 1, Geometry: block.Geometry{ExtentSize: extent}}
	f.Add(id.encode())
	f.Add([]byte(`{"type":"gabion-disk","format":9}`))
	f.Fuzz(func(t *testing.T, p []byte) {
		if id, err := decodeIdentity(p); err == nil {
			if again, err := decodeIdentity(id.encode()); err != nil || again != id {
				t.Fatalf("%+v became %+v, %v", id, again, err)
			}
		} else if !errors.Is(err, block.ErrCorrupt) && !errors.Is(err, block.ErrFormat) {
			t.Fatal(err)
		}
	})
}
