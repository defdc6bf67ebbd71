package metapb_test

import (
	"errors"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// nextTimes maps what a user types to the first time after Friday, 2026-01-02 03:04 UTC, or to ""
// if it is refused.
var nextTimes = map[string]string{
	"30 2 * * *":            "2026-01-03 02:30",
	" 0  */4 * * MON-Thu\t": "2026-01-05 00:00",
	"0 0 29 2 *":            "2028-02-29 00:00",
	"@Daily":                "2026-01-03 00:00",
	"@weekly":               "2026-01-04 00:00",
	"90m":                   "2026-01-02 04:34",
	"@every 7d":             "2026-01-09 03:04",

	"0 0 30 2 *": "", "60 * * * *": "", "* * * *": "", "0 * * * * *": "", "*/0 * * * *": "", ", * * * *": "", "TZ=UTC": "", "CRON_TZ=Asia/Tokyo 0 0 * * *": "",
	"": "", "5": "", "0": "", "-1h": "", "1500ms": "", "367d": "", "@every -1h": "", "@reboot": "",
}

func TestSchedules(t *testing.T) {
	now := time.Date(2026, 1, 2, 3, 4, 0, 0, time.UTC).In(time.FixedZone("of the server", 5*3600))
	for text, want := range nextTimes {
		p := &metapb.Policy{}
		setText(p, "backup-schedule", text)
		s, err := metapb.ParseSchedule(p.GetBackupSchedule())
		got := ""
		if err == nil {
			got = s.Next(now, now).UTC().Format("2006-01-02 15:04")
		}
		if got != want || err != nil && !errors.Is(err, block.ErrInvalid) {
			t.Errorf("%q: got %q, %v; want %q", text, got, err, want)
		}
	}
}

func FuzzSchedule(f *testing.F) {
	for text := range nextTimes {
		f.Add(text)
	}
	now := time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)
	f.Fuzz(func(t *testing.T, text string) {
		if s, err := metapb.ParseSchedule(text); err == nil && !s.Next(now, now).After(now) {
			t.Errorf("%q is accepted, but its next time is %v", text, s.Next(now, now))
		}
	})
}

// setText sets the parameter with a flag.
func setText(p *metapb.Policy, flag, value string) {
	for _, r := range metapb.PolicyParameters() {
		if r.Flag == flag {
			r.Set(p, value)
		}
	}
}
