package controller

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/backup/succession"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func day(n int) time.Time { return time.Date(2026, 1, n, 0, 0, 0, 0, time.UTC) }

// recordsOf parses words such as "a3", a finished backup of cluster a on day 3. The suffix "~" makes
// it unfinished, "!" incomplete, "?" unreadable, and "/" unreadable and unrelated. With "+" it is of a
// whole group, with "-" of a partial one, and with "*" of one that omits a volume.
func recordsOf(words string) (records []succession.Backup) {
	for w := range strings.FieldsSeq(words) {
		state := w[2:]
		records = append(records, succession.Backup{
			ID: w[:2], Cluster: w[:1], Moment: succession.Moment{TakenAt: day(int(w[1] - '0'))},
			Grouped: strings.ContainsAny(state, "+-*"), PartialGroup: strings.ContainsAny(state, "-*"), GroupOmits: state == "*",
			Finished: strings.Trim(state, "+-*") == "", Incomplete: state == "!", Unreadable: state == "?" || state == "/", Unrelated: state == "/",
		})
	}
	return records
}

func TestSelection(t *testing.T) {
	a, both, orEmpty := []string{"a"}, []string{"a", "b"}, succession.Selection{OrEmpty: true}
	for _, c := range []struct {
		records      string
		s            succession.Selection
		want, refuse string
	}{
		{records: "a1 a3 a2 a4~", want: "a3"},
		{records: "a1 a2 a3", s: succession.Selection{Before: day(3)}, want: "a2"},
		{records: "a1! a2 x0/", want: "a2"},
		{records: "a1 a2!", refuse: `incomplete: set restoreBefore: "2026-01-02T00:00:00Z"`},
		{records: "a1 a2!", s: succession.Selection{Before: day(2)}, want: "a1"},
		{records: "a1 x0?", refuse: "backup x0 is unreadable"},

		{records: "a1+ a2+ a3- a4-", want: "a2"},
		{records: "a1+ a2* a3-", refuse: `restoreBefore: "2026-01-01T00:00:00.000000001Z" for the last whole group, or restoreBackup: a3`},
		{records: "a1+ a2* a3-", s: succession.Selection{Before: day(1).Add(1)}, want: "a1"},
		{records: "a1* a2+ a3-", want: "a2"},
		{records: "a1- a2+", want: "a2"},
		{records: "a1+ a2 a3-", refuse: "no whole group"},
		{records: "a1 a2-", refuse: "no whole group"},
		{records: "a1-", s: orEmpty, refuse: "no whole group"},

		{records: "", refuse: "has no backup"},
		{records: "", s: orEmpty},
		{records: "x0?", s: orEmpty, refuse: "unreadable"},
		{records: "x0/", s: orEmpty, refuse: "unreadable"},
		{records: "a1~", s: orEmpty, refuse: "only backups that are unfinished"},
		{records: "a1!", s: orEmpty, refuse: "incomplete"},
		{records: "a2", s: succession.Selection{OrEmpty: true, Before: day(1)}, refuse: "not older than"},
		{records: "b1", s: succession.Selection{OrEmpty: true, Clusters: a}, refuse: "clusters b (newest 2026-01-01"},

		{records: "a1 b2 a3", refuse: `a (newest 2026-01-03T00:00:00Z), b (newest 2026-01-02T00:00:00Z): set "restoreCluster"`},
		{records: "a1 b2 a3 b4", s: succession.Selection{Clusters: a}, want: "a3"},
		// Cluster b was restored from a, and is lost in turn.
		{records: "a1 a2 b3 b4", s: succession.Selection{Clusters: a}, refuse: "later backups of cluster b"},
		{records: "a1 a2 b3 b4", s: succession.Selection{Clusters: both}, want: "b4"},
		{records: "a1 a2", s: succession.Selection{Clusters: both}, want: "a2"},
		{records: "a1 a2 b3 b4", s: succession.Selection{Before: day(3)}, want: "a2"},
	} {
		got, err := selection{Selection: c.s}.choose(recordsOf(c.records))
		if got.ID != c.want || errors.Is(err, block.ErrPrecondition) != (c.refuse != "") || !strings.Contains(fmt.Sprint(err), c.refuse) {
			t.Errorf("%q with %+v: got %q, %v; want %q%s", c.records, c.s, got.ID, err, c.want, c.refuse)
		}
	}
}

func TestRefusedSelections(t *testing.T) {
	for says, changes := range map[string]map[string]string{
		"a time with a zone":          {"restoreBefore": "2026-01-02 15:04"},
		"cluster ids":                 {"restoreCluster": "production"},
		"wait or empty":               {"restoreMissing": "true"},
		"needs the claim's name":      {claimNameKey: "-"},
		`only for namespace "shop"`:   {claimNamespaceKey: "other"},
		"needs restoreBackup: latest": {"restore-backup": "b1", "restoreMissing": "empty"},
	} {
		if changes["restore-backup"] == "" {
			changes["restore-backup"] = " Latest"
		}
		service := &restoringCluster{cluster: newCluster()}
		_, err := New(service).CreateVolume(t.Context(), restoreRequest(changes))
		if calls := service.made(); !strings.Contains(fmt.Sprint(err), says) || calls != "" {
			t.Errorf("%v: got %v after the calls %q; want %q", changes, err, calls, says)
		}
	}
}

func TestRestoreBeforeTakesThePrintedTime(t *testing.T) {
	for _, zone := range []*time.Location{time.UTC, time.FixedZone("CST", -6*3600), time.FixedZone("IST", 19800)} {
		printed := units.FormatTime(day(2).In(zone))
		if s, err := selectionOf(map[string]string{restoreBeforeKey: printed}, &metapb.Claim{Namespace: "a", Name: "b"}); err != nil || !s.Before.Equal(day(2)) {
			t.Errorf("%q gives %v, %v", printed, s.Before, err)
		}
	}
	if _, err := selectionOf(map[string]string{restoreBeforeKey: "2026-01-02 00:00:00 CST"}, &metapb.Claim{Namespace: "a", Name: "b"}); err == nil {
		t.Error("the ambiguous name of a zone was accepted")
	}
}
