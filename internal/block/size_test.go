package block

import (
	"math"
	"testing"
)

func TestFormatSize(t *testing.T) {
	for n, want := range map[int64]string{
		0: "0B", 1: "1B", 1023: "1023B", 1024: "1KiB", 1536: "1.5KiB", 10 << 30: "10GiB", 500002816: "476.8MiB", 64 << 40: "64TiB", -2048: "-2KiB", -1536: "-1.5KiB",
		64<<40 - 4096: "63.9TiB", 160<<30 - 1: "159.9GiB", 1<<20 - 1: "1023.9KiB", 10<<30 + 1: "10GiB", math.MaxInt64: "8191.9PiB", math.MinInt64: "-8192PiB",
	} {
		if got := FormatSize(n); got != want {
			t.Errorf("%d: got %s, want %s", n, got, want)
		}
	}
}
