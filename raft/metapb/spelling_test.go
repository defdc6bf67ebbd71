package metapb_test

import (
	"testing"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// respellings maps a flag and what a user types to what a policy stores, or to "" if it is refused.
var respellings = map[string]map[string]string{
	"backup-schedule": {
		"0 2 * * 7": "0 2 * * 0", "0 2 * * 6,7": "0 2 * * 6,0", "0 2 * * 1-7": "0 2 * * 1-6,0", "0 2 * * 0-7": "0 2 * * 0-6",
		"0 2 * * 7-2": "0 2 * * 0-2", "0 2 * * 7-7": "0 2 * * 0", "0 2 * * 1-7/2": "0 2 * * 1-6/2,0", "0 2 * * 2-7/2": "0 2 * * 2-6/2",
		"0 2 * * SAT-SUN": "0 2 * * 6,0", "0 2 * * fri-mon": "0 2 * * 5-6,0-1", "0 2 * * Monday,thurs": "0 2 * * 1,4",
		"*/7 22-2 7 nov-feb *": "*/7 22-23,0-2 7 11-12,1-2 *", "CRON_TZ=UTC 0 2 * * *": "0 2 * * *", "TZ=Etc/UTC @daily": "@daily",
		"daily": "@daily", "Weekly": "@weekly", "1w": "7d", "1d12h": "36h", "@every 1.5d": "36h", "every 90m": "1h30m",
		// Released spellings stay as they are.
		"0 2 * * mon-fri": "0 2 * * mon-fri", "@every 24h": "@every 24h", "none": "none",

		"1M": "", "every 1M": "", "CRON_TZ=UTC 1M": "", "1w1M": "", "1mo": "", "53w": "", "0w": "", "0 2 * * 8": "", "0 2 * * 1-8": "",
		"0 24 * * 7": "", "0 2 * * fri-mon/2": "", "0 2 * * mo": "", "CRON_TZ=Europe/Berlin 0 2 * * *": "", "reboot": "",
	},
	"iops":      {"5k": "5000", "1.5K": "1500", "2M": "2000000", "3000": "3000", "5m": "", "5Ki": "", "0.01k": "", "1.0001k": "", "k": ""},
	"checksums": {"yes": "true", "Off": "false", "TRUE": "true", "perhaps": ""},
}

func TestRespell(t *testing.T) {
	for _, row := range metapb.PolicyParameters() {
		for typed, want := range respellings[row.Flag] {
			got := row.Respell(typed)
			if accepted := row.Accepts(got); accepted != (want != "") || accepted && got != want || !accepted && got != typed {
				t.Errorf("%s %q: got %q, accepted: %t; want %q", row.Flag, typed, got, accepted, want)
			}
		}
	}
}

// A server of an older release refuses these in a command, so every server must.
func TestValidationKnowsNoNewSpelling(t *testing.T) {
	for typed, stored := range respellings["backup-schedule"] {
		p := defaultPolicy()
		if setText(p, "backup-schedule", typed); stored != "" && stored != typed && p.Validate() == nil {
			t.Errorf("%q is valid as %q", typed, p.GetBackupSchedule())
		}
	}
}

func FuzzRespell(f *testing.F) {
	for _, texts := range respellings {
		for typed := range texts {
			f.Add(typed)
		}
	}
	f.Fuzz(func(t *testing.T, typed string) {
		for _, row := range metapb.PolicyParameters() {
			if got := row.Respell(typed); got != typed && (row.Accepts(typed) || !row.Accepts(got)) {
				t.Errorf("%s %q became %q", row.Name, typed, got)
			}
		}
	})
}
