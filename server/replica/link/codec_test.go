package link

import (
	"encoding/hex"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
)

// Both sides of a test link share the codec, so only fixed bytes show a change of the protocol.
func TestPayloadsOfVersion9(t *testing.T) {
	uuid := func(b string) string { return b + strings.Repeat("00", 14) + b }
	for name, c := range map[string]struct {
		got  []byte
		want string
	}{
		"clone": {
			putClone(block.Clone{Volume: block.VolumeID{UUID: id(7)}, Name: "abc", ExtentGroups: []block.GroupIndex{1, 2}, Description: "hello"}),
			uuid("07") + " 616263 01000000 02000000 68656c6c6f 000000 05000000",
		},
		"clone with baselines": {
			putClone(block.Clone{Volume: block.VolumeID{UUID: id(7)}, ExtentGroups: []block.GroupIndex{1}, Baselines: []block.VolumeID{{UUID: id(8)}}}),
			uuid("07") + " 01000000 " + uuid("08") + " 01000000 00000000",
		},
		"sealed": {
			putSealed(block.Sealed{
				Incarnation: block.Incarnation{Boot: id(1), Process: id(2), Instance: id(3)}, Generation: 4, Unflushed: true, Layouts: true,
				Lost: []block.ExtentIndex{5, 6}, Unsettled: []block.GroupIndex{7}, Stamp: 8,
			}),
			uuid("01") + uuid("02") + uuid("03") + " 0400000000000000 05 010000 05000000 06000000 07000000 0800000000000000",
		},
	} {
		if got := hex.EncodeToString(c.got); got != strings.ReplaceAll(c.want, " ", "") {
			t.Errorf("%s: %s, want %s", name, got, c.want)
		}
	}
}

// The fields of these types define the protocol, so a change to one must not go unnoticed.
func TestRecordsKeepTheirEncoding(t *testing.T) {
	zeros := strings.Repeat("\x00", 15)
	for want, records := range map[string]any{
		"\x01" + zeros + "\x02" + zeros + "\x03" + zeros: block.Incarnation{Boot: block.UUID{1}, Process: block.UUID{2}, Instance: block.UUID{3}},
		"\x04" + zeros:                  []block.VolumeID{{UUID: block.UUID{4}}},
		"\x05" + zeros + "\x00" + zeros: []block.BlockSet{{5}},
		"\x01\x00\x00\x00":              []block.GroupIndex{1},
		"\x02\x00\x00\x00":              []block.ExtentIndex{2},
		"\x01\x00\x00\x00\x02\x00\x00\x00\x00\x00\x00\x00":     []block.DirtyExtent{{Extent: 1, Regions: 2}},
		"\x01\x02\x00\x00\x00\x00\x00\x00\x00\x03\x00\x00\x00": []block.Verdict{{Kind: 1, Offset: 2, Sum: 3}},
	} {
		if got := string(encode(records)); got != want {
			t.Errorf("%T is encoded as %x, not %x", records, got, want)
		}
	}
}
