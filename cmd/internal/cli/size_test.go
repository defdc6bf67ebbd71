package cli

import (
	"strings"
	"testing"
)

func TestVolumeSize(t *testing.T) {
	for _, c := range []struct {
		in   string
		want int64
		err  string
	}{
		{in: "500M", want: 500002816}, // with a unit: rounded up
		{in: "10GiB", want: 10 << 30},
		{in: "1B", want: 4096},
		{in: "4096", want: 4096}, // a number of bytes: exact
		{in: "1000", err: "not a multiple of 4096 bytes; the next is 4096"},
		{in: "0", err: "must be positive"},
		{in: "0GiB", err: "must be positive"},
		{in: "65TiB", err: "largest volume is 64TiB"},
		{in: "8191PiB", err: "largest volume is 64TiB"},
	} {
		var got int64
		err := volumeSizeFlag{sizeFlag{&got}}.Set(c.in)
		if c.err == "" && (err != nil || got != c.want) {
			t.Errorf("%q: got %d, %v; want %d", c.in, got, err, c.want)
		}
		if c.err != "" && (err == nil || !strings.Contains(err.Error(), c.err)) {
			t.Errorf("%q: got %d, %v; want an error saying %q", c.in, got, err, c.err)
		}
	}
}
