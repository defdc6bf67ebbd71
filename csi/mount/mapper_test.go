package mount

import (
	"bytes"
	"encoding/binary"
	"slices"
	"testing"
)

func FuzzParseNames(f *testing.F) {
	record := func(device uint64, next uint32, name string) []byte {
		b := binary.NativeEndian.AppendUint32(binary.NativeEndian.AppendUint64(nil, device), next)
		return append(append(b, name...), make([]byte, 20-len(name))...)
	}
	for _, c := range []struct {
		list []byte
		want []string
	}{
		{record(0, 0, ""), nil},
		{slices.Concat(record(1, 32, "root"), record(2, 0, "swap"), record(3, 0, "stale")), []string{"root", "swap"}},
		{record(1, 4096, "cut-off"), []string{"cut-off"}},
	} {
		if got := parseNames(c.list); !slices.Equal(got, c.want) {
			f.Errorf("got %q, want %q", got, c.want)
		}
		f.Add(c.list)
	}
	f.Fuzz(func(t *testing.T, list []byte) {
		for _, name := range parseNames(list) {
			if !bytes.Contains(list, []byte(name)) {
				t.Errorf("%q is not in the list", name)
			}
		}
	})
}
