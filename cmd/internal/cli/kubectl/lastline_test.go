package kubectl

import (
	"slices"
	"strings"
	"testing"
)

func FuzzLastLine(f *testing.F) {
	for _, text := range []string{"error\nexit 1\n", "exit 1\nmore\n", "no exit 1\n", "ex", "\n\n", "Type the name: "} {
		f.Add(text, uint8(0))
		f.Add(text, uint8(99))
	}
	f.Fuzz(func(t *testing.T, text string, size uint8) {
		var out strings.Builder
		w := lastLine{to: &out, prefix: "exit "}
		for piece := range slices.Chunk([]byte(text), int(size)+1) {
			w.Write(piece)
		}
		start := strings.LastIndex(strings.TrimSuffix(text, "\n"), "\n") + 1
		if !strings.HasPrefix(text[start:], "e") && out.String() != text {
			t.Errorf("%q is delayed", text)
		}
		want := text
		if strings.HasPrefix(text[start:], w.prefix) {
			want = text[:start]
		}
		if _, found := w.finish(); out.String() != want || found != (want != text) {
			t.Errorf("%q became %q, %t", text, &out, found)
		}
	})
}
