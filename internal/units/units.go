// Package units parses sizes, rates, durations and switches as users write them.
//
// A unit with an i is a power of 1024, and one without is a power of 1000. Its case never matters.
// A fraction of a byte is rounded up.
package units

import (
	"cmp"
	"fmt"
	"math"
	"math/big"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

// prefixes are those of Kubernetes quantities, in upper case.
var prefixes = map[string]int64{
	"": 1, "B": 1, "K": 1e3, "M": 1e6, "G": 1e9, "T": 1e12, "P": 1e15,
	"KI": 1 << 10, "MI": 1 << 20, "GI": 1 << 30, "TI": 1 << 40, "PI": 1 << 50,
}

// unitBytes returns the size of a unit, such as Gi or GiB.
func unitBytes(unit string) (bytes int64, known bool) {
	bytes, known = prefixes[strings.TrimSuffix(strings.ToUpper(unit), "B")]
	return bytes, known
}

// multiply returns a decimal number of units in bytes, or nil if the number is malformed.
func multiply(number string, unit int64) *big.Int {
	r, ok := new(big.Rat).SetString(number)
	if !ok {
		return nil
	}
	r.Mul(r, big.NewRat(unit, 1))
	n := new(big.Int).Quo(r.Num(), r.Denom())
	if !r.IsInt() {
		n.Add(n, big.NewInt(1))
	}
	return n
}

// ParseSize returns the bytes of a size, such as 10GiB, 1Ti, 500M, 1.5gb or 4096.
func ParseSize(s string) (int64, error) {
	if n, ok := ParseBytes(s); ok {
		return n, nil
	}
	digits := strings.TrimRight(s, "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz ")
	if digits == "" || len(digits) > 40 || strings.Trim(digits, "0123456789.") != "" {
		return 0, notSize(s)
	}
	unit, known := unitBytes(strings.TrimSpace(s[len(digits):]))
	if !known {
		return 0, fmt.Errorf("%.40q has an unknown unit: the units are KiB MiB GiB TiB PiB (powers of 1024) and K M G T P (powers of 1000)", s)
	}
	n := multiply(digits, unit)
	switch {
	case n == nil:
		return 0, notSize(s)
	case !n.IsInt64():
		return 0, fmt.Errorf("%.40s is more than %d bytes", s, int64(math.MaxInt64))
	}
	return n.Int64(), nil
}

// ParseBytes accepts a size without a unit.
func ParseBytes(s string) (int64, bool) {
	n, err := strconv.ParseUint(s, 10, 63)
	return int64(n), err == nil
}

func notSize(s string) error {
	return fmt.Errorf("%.40q is not a size: write it as 10GiB, 500M or 4096", s)
}

// ParseRate returns the bytes per second of a size with an optional "/s". A bare number is bytes.
func ParseRate(s string) (int64, error) { return ParseSize(strings.TrimSuffix(s, "/s")) }

// throughputSyntax captures a number and an optional unit.
var throughputSyntax = regexp.MustCompile(`^([0-9]{1,20}(?:\.[0-9]{1,12})?) *((?:[kmgt]i?)?b?)(?:/s)?$`)

// ParseThroughput is like ParseRate, for a volume's limit. Here a bare number is in MiB/s.
func ParseThroughput(s string) (uint64, bool) {
	m := throughputSyntax.FindStringSubmatch(strings.ToLower(s))
	if m == nil {
		return 0, false
	}
	unit, _ := unitBytes(cmp.Or(m[2], "MiB"))
	n := multiply(m[1], unit)
	return n.Uint64(), n.IsUint64()
}

// FormatThroughput is exact, so that two limits are equal only if their texts are.
func FormatThroughput(bytes uint64) string {
	for _, name := range []string{"TiB", "GiB", "MiB", "TB", "GB", "MB", "KiB", "KB"} { // by preference
		if unit, _ := unitBytes(name); bytes%uint64(unit) == 0 {
			return fmt.Sprintf("%d%s/s", bytes/uint64(unit), name)
		}
	}
	return fmt.Sprintf("%dB/s", bytes)
}

// Day is the duration that the suffix "d" stands for.
const Day = 24 * time.Hour

// durationSyntax captures weeks, days and the rest. It leaves out M, which could mean months.
var durationSyntax = regexp.MustCompile(`^\+?(?:([0-9.]+)[wW])?(?:([0-9.]+)[dD])?([^M+]*)$`)

// ParseDuration reads a duration that is not negative. It adds weeks and days to the units of
// package time, as in 2w, 1.5d or 1d12h.
func ParseDuration(s string) (time.Duration, bool) {
	const longest = math.MaxUint16 * Day
	m := durationSyntax.FindStringSubmatch(s)
	if m == nil || m[1]+m[2]+m[3] == "" {
		return 0, false
	}
	var sum time.Duration
	for i, scale := range []int64{7 * 24, 24, 1} {
		part := strings.ToLower(m[i+1])
		if part == "" {
			continue
		}
		if scale > 1 {
			part += "h"
		}
		d, err := time.ParseDuration(part)
		if err != nil || d < 0 || int64(d) > int64(longest-sum)/scale {
			return 0, false
		}
		sum += time.Duration(int64(d) * scale)
	}
	return sum, true
}

// FormatDuration is the inverse of ParseDuration. It prefers days.
func FormatDuration(d time.Duration) string {
	if d%Day == 0 {
		return fmt.Sprintf("%dd", d/Day)
	}
	return d.String()
}

// ParseSwitch reads true or false, also as yes or no and as on or off, in any case.
func ParseSwitch(s string) (on, ok bool) {
	switch s = strings.ToLower(s); s {
	case "yes", "on":
		return true, true
	case "no", "off":
		return false, true
	}
	on, err := strconv.ParseBool(s)
	return on, err == nil
}

// FormatTime writes a time to the second, in its own zone. Any zone but UTC is a number, because
// names such as CST are ambiguous, and ParseTime may run on another machine.
func FormatTime(t time.Time) string {
	if _, offset := t.Zone(); offset == 0 {
		return t.Format(time.DateTime) + " UTC"
	}
	return t.Format(time.DateTime + " -0700")
}

var (
	zonedLayouts = []string{
		time.DateTime + " MST", "2006-01-02 15:04 MST", time.RFC3339, "2006-01-02T15:04Z07:00", "2006-01-02 15:04:05Z07:00",
		time.DateTime + " -0700", "2006-01-02 15:04 -0700",
	}
	localLayouts = []string{time.DateTime, "2006-01-02T15:04:05", "2006-01-02 15:04", "2006-01-02T15:04", time.DateOnly}
)

// ParseTime reads a date and time. It accepts the name of the local zone, and no zone at all, only
// if local is not nil.
func ParseTime(s string, local *time.Location) (time.Time, bool) {
	layouts := zonedLayouts
	if local == nil {
		local = time.UTC
	} else {
		layouts = slices.Concat(zonedLayouts, localLayouts)
	}
	for _, layout := range layouts {
		t, err := time.ParseInLocation(layout, s, local)
		// Package time takes an unknown name for UTC.
		if unknown := strings.HasSuffix(layout, "MST") && t.Location() != local && t.Location() != time.UTC; err == nil && !unknown {
			return t, true
		}
	}
	return time.Time{}, false
}
