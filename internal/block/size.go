package block

import "fmt"

// FormatSize formats n bytes with a binary unit and at most one decimal: 10GiB, 1.5TiB. It rounds
// towards zero, so that free space never looks sufficient for a request that does not fit.
func FormatSize(n int64) string {
	unit, name := int64(1), "B"
	for _, next := range []string{"KiB", "MiB", "GiB", "TiB", "PiB"} {
		if -1024 < n/unit && n/unit < 1024 {
			break
		}
		unit, name = unit<<10, next
	}
	whole, tenths := n/unit, n%unit*10/unit
	if tenths == 0 {
		return fmt.Sprintf("%d%s", whole, name)
	}
	return fmt.Sprintf("%d.%d%s", whole, max(tenths, -tenths), name)
}
