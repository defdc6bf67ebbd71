package metapb

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/gabion-storage/gabion/internal/units"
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
	respell  func(string) string
}

var (
	iopsRate = rate{
		min: MinIOPS, max: MaxIOPS, parse: parseCount, format: func(n uint64) string { return strconv.FormatUint(n, 10) },
		choices: fmt.Sprintf("a whole number from %d to %d, or %s", MinIOPS, MaxIOPS, Unlimited), respell: respellCount,
	}
	throughputRate = rate{
		min: MinThroughput, max: MaxThroughput, parse: units.ParseThroughput, format: units.FormatThroughput,
		choices: fmt.Sprintf("a rate from %s to %s, such as 125 (MiB/s), 200MB/s or 1GiB/s, or %s",
			units.FormatThroughput(MinThroughput), units.FormatThroughput(MaxThroughput), Unlimited),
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
	return &valueSyntax{choices: r.choices, respell: r.respell, accepts: func(text string) bool {
		n, ok := r.value(text)
		return ok && (n == 0 || r.min <= n && n <= r.max)
	}}
}

func (r rate) field(in func(*Policy) **uint64) policyField {
	return optionalField(in, r.value, func(n uint64) string {
		if n > 0 {
			return r.format(n)
		}
		return Unlimited
	})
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
