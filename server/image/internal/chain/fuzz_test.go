package chain

import (
	"reflect"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/server/internal/crc32c"
)

// The targets correct the CRC, so that the fuzzer gets past it.

func FuzzPage(f *testing.F) {
	seed := make([]byte, pageSize)
	page{file: 1, entries: entries{{Range: blockAt(0), Kind: Stored, sum: 7}, {Range: wholeVolume.Shift(maskOffset), Kind: Zeros}}}.encode(seed)
	f.Add(seed[:pageHeader+2*entrySize])
	f.Fuzz(func(t *testing.T, input []byte) {
		p := make([]byte, pageSize)
		copy(p, input)
		le.PutUint32(p, crc32c.Checksum(p[4:]))
		decoded, ok := decodePage(p, 0)
		if !ok {
			return
		}
		decoded.encode(p)
		if again, ok := decodePage(p, 0); !ok || !reflect.DeepEqual(again, decoded) {
			t.Fatalf("%+v came back as %+v", decoded, again)
		}
	})
}

func FuzzManifest(f *testing.F) {
	seed := manifest{layers: []layerManifest{{layerHeader{Number: 1}, []segmentHeader{{2, 3}}}}}.encode()
	f.Add(seed[:len(seed)-4])
	f.Fuzz(func(t *testing.T, input []byte) {
		decoded, err := decodeManifest(le.AppendUint32(slices.Clip(input), crc32c.Checksum(input)))
		if err != nil {
			return
		}
		if again, err := decodeManifest(decoded.encode()); err != nil || !reflect.DeepEqual(again, decoded) {
			t.Fatalf("%+v came back as %+v: %v", decoded, again, err)
		}
	})
}
