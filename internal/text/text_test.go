package text

import (
	"io"
	"testing"
)

func TestFormats(t *testing.T) {
	abc := []string{"a", "b", "c"}
	for _, c := range [][2]string{
		{Count(0, "disk"), "0 disks"},
		{Count(uint64(1), "disk"), "1 disk"},
		{FirstFew(nil, 2), ""},
		{FirstFew(abc, 3), "a, b, c"},
		{FirstFew(abc, 2), "a, b and 1 more"},
		{Quote("größe"), "größe"},
		{Quote("my db"), `"my db"`},
		{Quote("\x1b[2J"), `"\x1b[2J"`},
		{JoinErrors([]error{io.EOF, io.ErrShortWrite}), "EOF; short write"},
	} {
		if c[0] != c[1] {
			t.Errorf("got %q, want %q", c[0], c[1])
		}
	}
}

func TestEditDistance(t *testing.T) {
	for typed, want := range map[string]int{"size": 0, "sze": 1, "sise": 1, "szie": 1, "isez": 2, "resize": 2, "": 4} {
		if to, from := EditDistance(typed, "size"), EditDistance("size", typed); to != want || from != want {
			t.Errorf("%q: got %d and %d, want %d", typed, to, from, want)
		}
	}
}
