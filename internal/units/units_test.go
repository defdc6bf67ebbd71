package units

import (
	"math"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"
)

func TestParseSize(t *testing.T) {
	for _, c := range []struct {
		in   string
		want int64
		err  string // what the error says
	}{
		{in: "0", want: 0},
		{in: "4096", want: 4096},
		{in: "4096B", want: 4096},
		{in: "10GiB", want: 10 << 30},
		{in: "10Gi", want: 10 << 30},
		{in: "1Ti", want: 1 << 40},
		{in: "64TiB", want: 64 << 40},
		{in: "500M", want: 500e6},
		{in: "500MB", want: 500e6},
		{in: "1k", want: 1000},
		{in: "1KB", want: 1000},
		{in: "1KiB", want: 1024},
		{in: "1.5GiB", want: 3 << 29},
		{in: "0.1Ki", want: 103},
		{in: ".5Ki", want: 512},
		{in: "10 GiB", want: 10 << 30},
		{in: "7PiB", want: 7 << 50},
		{in: "8191PiB", want: 8191 << 50},
		{in: "8192PiB", err: "more than"},
		{in: "99999999999999999999", err: "more than"},
		{in: "", err: "not a size"},
		{in: "GiB", err: "not a size"},
		{in: "-1", err: "not a size"},
		{in: "-1GiB", err: "not a size"},
		{in: "+1GiB", err: "not a size"},
		{in: "1e3", err: "not a size"},
		{in: "0x10", err: "not a size"},
		{in: "1/3Gi", err: "not a size"},
		{in: "1.2.3G", err: "not a size"},
		{in: "1,5G", err: "not a size"},
		{in: "10g", want: 10e9},
		{in: "10gb", want: 10e9},
		{in: "10Gb", want: 10e9},
		{in: "10gib", want: 10 << 30},
		{in: "1.5TiB", want: 3 << 39},
		{in: "500m", want: 500e6},
		{in: "10i", err: "unknown unit"},
		{in: "10gigs", err: "unknown unit"},
		{in: "1EiB", err: "unknown unit"},
		{in: "1EB", err: "unknown unit"},
		{in: "1QB", err: "unknown unit"},
		{in: "ten", err: "write it as 10GiB"},
		{in: "1" + strings.Repeat("0", 100) + "G", err: "not a size"},
	} {
		got, err := ParseSize(c.in)
		if c.err == "" && (err != nil || got != c.want) {
			t.Errorf("%q: got %d, %v; want %d", c.in, got, err, c.want)
		}
		if c.err != "" && (err == nil || !strings.Contains(err.Error(), c.err)) {
			t.Errorf("%q: got %d, %v; want an error saying %q", c.in, got, err, c.err)
		}
	}
}

// The parser agrees with the manual's rule, computed in floating point.
func FuzzParseSize(f *testing.F) {
	for _, s := range []string{"4096", "10gb", "1.5TiB", ".5 Ki", "8191PiB", "8192PiB", "+5GiB", "1e3", "1.2.3G", "1\u212a"} {
		f.Add(s)
	}
	syntax := regexp.MustCompile(`^([0-9]+\.?[0-9]*|\.[0-9]+) *(?:([kmgtpKMGTP])([iI]?)[bB]?|[bB]{0,2}) *$`)
	f.Fuzz(func(t *testing.T, s string) {
		got, err := ParseSize(s)
		m := syntax.FindStringSubmatch(s)
		if m == nil {
			if err == nil {
				t.Fatalf("%q is accepted as %d", s, got)
			}
			return
		}
		want, _ := strconv.ParseFloat(m[1], 64) // infinite on overflow
		if m[2] != "" {
			base := map[bool]float64{false: 1000, true: 1024}[m[3] != ""]
			want *= math.Pow(base, float64(1+strings.Index("kmgtp", strings.ToLower(m[2]))))
		}
		mayRefuse := len(m[1]) > 40 || want > 0.999*math.MaxInt64
		if err != nil && !mayRefuse || err == nil && math.Abs(float64(got)-want) > 1+want/1e12 {
			t.Fatalf("%q: got %d, %v; want %g", s, got, err, want)
		}
	})
}

// Both spellings are released: `rebalance limit 125` is in bytes, and `--throughput 125` in MiB/s.
func TestBareRates(t *testing.T) {
	if got, err := ParseRate("125/s"); got != 125 || err != nil {
		t.Errorf("a rate: got %d, %v", got, err)
	}
	for s, want := range map[string]uint64{"125": 125 << 20, "125/s": 125 << 20, "125B": 125, "1.5 Ki/s": 1536} {
		if got, ok := ParseThroughput(s); got != want || !ok {
			t.Errorf("the throughput %q: got %d, %t; want %d", s, got, ok, want)
		}
	}
}

// durations maps a text to its duration, or to -1 if it is refused.
var durations = map[string]time.Duration{
	"0": 0, "90s": 90 * time.Second, "6H": 6 * time.Hour, "7d": 7 * Day, "1.5d": 36 * time.Hour, "1d12h": 36 * time.Hour,
	"2w": 14 * Day, "1w1d1m": 8*Day + time.Minute, "65535d": 65535 * Day,

	"": -1, "+": -1, "5": -1, "d": -1, ".d": -1, "1M": -1, "1mo": -1, "1y": -1, "-1d": -1, "-1h": -1, "1d-1h": -1, "1d5": -1, "1h1d": -1,
	"65535d1s": -1, "99999w": -1,
}

func TestParseDuration(t *testing.T) {
	for text, want := range durations {
		if got, ok := ParseDuration(text); ok != (want >= 0) || ok && got != want {
			t.Errorf("%q: got %v, %t; want %v", text, got, ok, want)
		}
	}
}

func FuzzParseDuration(f *testing.F) {
	for text := range durations {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		d, ok := ParseDuration(text)
		if again, _ := ParseDuration(FormatDuration(d)); ok && (d < 0 || again != d) {
			t.Errorf("%q is %v, which reads back as %v", text, d, again)
		}
		if std, err := time.ParseDuration(text); ok && err == nil && std != d {
			t.Errorf("%q is %v, but %v for package time", text, d, std)
		}
	})
}
