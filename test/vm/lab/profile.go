package lab

import (
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"
)

// usage is the CPU time of each running process, by id and name, and that of its exited children.
type usage map[string]time.Duration

// tick is the unit of times in /proc.
const tick = 10 * time.Millisecond

func takeUsage() usage {
	u := usage{}
	dirs, _ := filepath.Glob("/proc/[0-9]*")
	for _, dir := range dirs {
		stat := ReadText(dir + "/stat") // id (name) state, and 10 more before the times
		name, rest, _ := strings.Cut(stat, ") ")
		f := strings.Fields(rest)
		if len(f) < 15 {
			continue
		}
		ticks := func(fields ...string) (sum time.Duration) {
			for _, s := range fields {
				n, _ := strconv.Atoi(s)
				sum += time.Duration(n) * tick
			}
			return sum
		}
		u[name+")"] = ticks(f[11], f[12])
		u[name+"), ended below"] = ticks(f[13], f[14])
	}
	return u
}

// profile logs which processes have used CPU time since before.
func (t *T) profile(before usage) {
	now := takeUsage()
	names := make([]string, 0, len(now))
	for name, used := range now {
		if now[name] = used - before[name]; now[name] > 0 {
			names = append(names, name)
		}
	}
	slices.SortFunc(names, func(a, b string) int { return int(now[b] - now[a]) })
	for _, name := range names[:min(len(names), 12)] {
		t.Logf("%6.2f s: %s", now[name].Seconds(), name)
	}
}
