package metapb

import (
	"fmt"
	"math/big"
	"regexp"
	"strconv"
	"strings"
)

// The bounds of a volume's rate limits. At the minimums, a device's queue still drains well within
// the kernel's request timeout.
const (
	MinIOPS       = 100
	MaxIOPS       = 100_000_000
	MinThroughput = 5 << 20 // bytes per second
	MaxThroughput = 1 << 40
)

// Unlimited is how users say that a volume has no rate limit. They may also write 0.
const Unlimited = "unlimited"

// rate is the syntax of one kind of rate limit.
type rate struct {
	min, max uint64
	choices  string
	parse    func(lower string) (uint64, bool)
	format   func(uint64) string
}

var (
	iopsRate = rate{
		min: MinIOPS, max: MaxIOPS, parse: parseCount, format: func(n uint64) string { return strconv.FormatUint(n, 10) },
		choices: fmt.Sprintf("a whole number from %d to %d, or %s", MinIOPS, MaxIOPS, Unlimited),
	}
	throughputRate = rate{
		min: MinThroughput, max: MaxThroughput, parse: parseThroughput, format: formatThroughput,
		choices: fmt.Sprintf("a rate from %s to %s, such as 125 (MiB/s), 200MB/s or 1GiB/s, or %s",
			formatThroughput(MinThroughput), formatThroughput(MaxThroughput), Unlimited),
	}
)

// value returns the limit that a text stands for, 0 for none, without checking its bounds.
func (r rate) value(text string) (uint64, bool) {
	if text = strings.ToLower(text); text == Unlimited {
		return 0, true
	}
	return r.parse(text)
}

func (r rate) syntax() *valueSyntax {
	return &valueSyntax{choices: r.choices, accepts: func(text string) bool {
		n, ok := r.value(text)
		return ok && (n == 0 || r.min <= n && n <= r.max)
	}}
}

func (r rate) field(in func(*Policy) **uint64) policyField {
	return policyField{
		isSet: func(p *Policy) bool { return *in(p) != nil },
		get: func(p *Policy, _ []string) string {
			if n := **in(p); n > 0 {
				return r.format(n)
			}
			return Unlimited
		},
		set: func(p *Policy, _ []string, text string) {
			*in(p) = nil
			if n, ok := r.value(text); ok {
				*in(p) = &n
			}
		},
	}
}

// DropRemovedLimits unsets the limits that are 0 and the schedules that are "none", which turns a
// request into its stored form.
func (x *Policy) DropRemovedLimits() {
	x.dropRemovedSchedules()
	if x.GetIops() == 0 {
		x.Iops = nil
	}
	if x.GetThroughput() == 0 {
		x.Throughput = nil
	}
}

func parseCount(text string) (uint64, bool) {
	n, err := strconv.ParseUint(text, 10, 64)
	return n, err == nil
}

// throughputUnits is in the order of preference for output.
var throughputUnits = []struct {
	name  string
	bytes int64
}{
	{"TiB", 1 << 40}, {"GiB", 1 << 30}, {"MiB", 1 << 20},
	{"TB", 1e12}, {"GB", 1e9}, {"MB", 1e6},
	{"KiB", 1 << 10}, {"KB", 1e3}, {"B", 1},
}

// throughputText matches a number, and optionally a unit's prefix, its "b", and "/s".
var throughputText = regexp.MustCompile(`^([0-9]{1,20}(?:\.[0-9]{1,12})?) *([kmgt]i?)?(b)?(/s)?$`)

// parseThroughput returns bytes per second, rounded up. A bare number is in MiB/s.
func parseThroughput(text string) (uint64, bool) {
	m := throughputText.FindStringSubmatch(text)
	if m == nil {
		return 0, false
	}
	name := m[2] + "b"
	if m[2]+m[3] == "" {
		name = "MiB"
	}
	r, _ := new(big.Rat).SetString(m[1])
	for _, u := range throughputUnits {
		if strings.EqualFold(u.name, name) {
			r.Mul(r, big.NewRat(u.bytes, 1))
		}
	}
	n := new(big.Int).Quo(r.Num(), r.Denom())
	if !r.IsInt() {
		n.Add(n, big.NewInt(1))
	}
	return n.Uint64(), n.IsUint64()
}

// formatThroughput is exact, so that two limits are equal only if their texts are.
func formatThroughput(bytes uint64) string {
	unit := throughputUnits[0]
	for _, unit = range throughputUnits {
		if bytes%uint64(unit.bytes) == 0 {
			break
		}
	}
	return fmt.Sprintf("%d%s/s", bytes/uint64(unit.bytes), unit.name)
}
