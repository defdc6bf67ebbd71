package metapb

import (
	"fmt"
	"regexp"
	"slices"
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

// Respell turns another usual spelling of a value into one that Accepts knows, and returns any
// other text as it is. Call it only on what users type. Servers of every release must judge a
// command alike, so the spellings that Accepts, Set and Validate know can never grow.
func (r PolicyParameter) Respell(typed string) string {
	value := typed
	switch on, isSwitch := units.ParseSwitch(typed); {
	case r.valid(typed):
	case isSwitch && slices.Contains(r.Values, "true"):
		value = strconv.FormatBool(on)
	case r.syntax != nil && r.syntax.respell != nil:
		value = r.syntax.respell(typed)
	}
	if !r.Accepts(value) {
		return typed
	}
	return value
}

var (
	utcPrefix   = regexp.MustCompile(`(?i)^\s*(cron_)?tz=(etc/)?(utc|gmt)\s`)
	everyPrefix = regexp.MustCompile(`(?i)^\s*@?every\s`)
	cronRange   = regexp.MustCompile(`^(\w+)(?:-(\w+)(?:/([1-9]))?)?$`)
)

// respellSchedule keeps the case of an interval, which alone shows that 1M is ambiguous.
func respellSchedule(text string) string {
	text = utcPrefix.ReplaceAllString(text, "")
	if d, ok := units.ParseDuration(strings.TrimSpace(everyPrefix.ReplaceAllString(text, ""))); ok {
		return strings.NewReplacer("h0m0s", "h", "m0s", "m").Replace(units.FormatDuration(d))
	}
	words := strings.Fields(strings.ToLower(text))
	switch len(words) {
	case 1:
		if slices.Contains([]string{"hourly", "daily", "weekly", "monthly", "yearly"}, words[0]) {
			return "@" + words[0]
		}
	case len(cronFields):
		for i, field := range cronFields {
			items := strings.Split(words[i], ",")
			for j := range items {
				items[j] = field.respell(items[j])
			}
			words[i] = strings.Join(items, ",")
		}
		return strings.Join(words, " ")
	}
	return text
}

// cronField describes one field of a cron expression.
type cronField struct {
	min, max int
	names    []string // from min on
	cyclic   bool     // max+1 is another number for min
}

var cronFields = [...]cronField{
	{max: 59}, {max: 23}, {min: 1, max: 31},
	{min: 1, max: 12, names: strings.Fields("january february march april may june july august september october november december")},
	{max: 6, names: strings.Fields("sunday monday tuesday wednesday thursday friday saturday"), cyclic: true},
}

// respell rewrites a value or a range with numbers. It splits a range that wraps around.
func (f cronField) respell(item string) string {
	m := cronRange.FindStringSubmatch(item)
	if m == nil {
		return item
	}
	from, fromOK := f.number(m[1])
	to, toOK := from, true
	if m[2] != "" {
		to, toOK = f.number(m[2])
	}
	if from > f.max { // Sunday as 7
		from, to = f.min, to%(f.max+1)
	}
	switch {
	case !fromOK || !toOK:
		return item
	case m[3] != "" && to > f.max:
		sunday := ""
		if step := int(m[3][0] - '0'); from != f.min && (to-from)%step == 0 {
			sunday = ",0"
		}
		return fmt.Sprintf("%d-%d/%s%s", from, f.max, m[3], sunday)
	case m[3] != "": // implementations of cron disagree about steps in a range that wraps around
		return fmt.Sprintf("%d-%d/%s", from, to, m[3])
	case to > f.max && from == f.min:
		return cronSpan(f.min, f.max)
	case to > f.max || from > to:
		return cronSpan(from, f.max) + "," + cronSpan(f.min, to%(f.max+1))
	}
	return cronSpan(from, to)
}

// number reads a number, or at least three letters of a name.
func (f cronField) number(word string) (int, bool) {
	if i := slices.IndexFunc(f.names, func(name string) bool { return len(word) >= 3 && strings.HasPrefix(name, word) }); i >= 0 {
		return f.min + i, true
	}
	n, err := strconv.Atoi(word)
	return n, err == nil && n >= f.min && (n <= f.max || f.cyclic && n == f.max+1)
}

func cronSpan(from, to int) string {
	if from == to {
		return strconv.Itoa(from)
	}
	return fmt.Sprintf("%d-%d", from, to)
}

var countWithSuffix = regexp.MustCompile(`^[0-9]+(\.[0-9]{1,3})?[kKM]$`)

// respellCount reads thousands and millions, such as 5k and 1.5M.
func respellCount(text string) string {
	if n, err := units.ParseSize(text); err == nil && countWithSuffix.MatchString(text) {
		return strconv.FormatInt(n, 10)
	}
	return text
}
