package succession

import (
	"strings"
	"testing"
	"time"
)

func day(n byte) time.Time { return time.Date(2026, 1, 1+int(n-'0'), 0, 0, 0, 0, time.UTC) }

// historyOf parses words such as "aV37": a backup of volume V in cluster a, with position 3 (0: none),
// dated day 7. Its id is "V-3". Suffixes: "<U-2" restored from that backup, "@2" given the claim at
// position 2, "+9" follows day 9, and "!" the volume has lost the claim.
func historyOf(words string) (history []Backup) {
	for w := range strings.FieldsSeq(words) {
		b := Backup{ID: w[1:2] + "-" + w[2:3], Cluster: w[:1], Finished: true, Moment: Moment{Volume: w[1:2], TakenAt: day(w[3])}}
		b.Position.Index = uint64(w[2] - '0')
		if _, from, ok := strings.Cut(w, "<"); ok {
			b.RestoredFrom = from[:3]
		}
		if _, at, ok := strings.Cut(w, "@"); ok {
			b.Claimed.Index, b.Given = uint64(at[0]-'0'), true
		}
		if _, date, ok := strings.Cut(w, "+"); ok {
			b.Follows = day(date[0])
		}
		if strings.HasSuffix(w, "!") {
			b.FormerClaim = "shop/orders"
		}
		history = append(history, b)
	}
	return history
}

func TestSort(t *testing.T) {
	for name, sorted := range map[string]string{
		"dates alone":                             "aV01 aV02 aV03",
		"a clock was ahead":                       "aV11 aV29 aV32",
		"a clock was behind":                      "aV15 aV21 aV36",
		"an upgrade":                              "aV01 aV12 aV23",
		"an earlier client":                       "aV11 aV02 aV23",
		"an earlier client after a wrong clock":   "aV19 aV22 aV03",
		"a misdated backup of an earlier release": "aV09 aV12+9 aV23+9",
		"a clock behind after an upgrade":         "aV05 aV16 aV21+5",
		"dates interleave volumes":                "aV51 bW12 aV63 bW24",
	} {
		words := strings.Fields(sorted)
		for turn := range words {
			got := append(strings.Fields(sorted)[turn:], words[:turn]...)
			if Sort(got, func(w string) Moment { return historyOf(w)[0].Moment }); strings.Join(got, " ") != sorted {
				t.Errorf("%s: got %q, want %s", name, got, sorted)
			}
		}
	}
	if (Position{Epoch: 1, Index: 1}).Compare(Position{Index: 9}) <= 0 {
		t.Error("a later epoch is not later")
	}
}

func TestRivalsOfAStandbysSource(t *testing.T) {
	for history, want := range map[string]string{
		"aS11 aS22":            "",
		"aU19 aS31@2":          "",
		"aS19 aU21":            "U",
		"aS11@1 aU31@2 aS49@1": "U",
		"aU11 aS32@2 aU49!":    "",
		"aS11 bU12<S-1 aS29":   "U",
		"aS11 bU02<S-1 aS29":   "",
		"bU19 aS21<U-1":        "",
		"aS11 bU12":            "U",
		"bU11 aS12 aS29":       "",
		"aS11 bU52<S-1! aS29":  "U",
		"aS49! aU31@2":         "U",
	} {
		got := ""
		for _, v := range Of(historyOf(history)).Rivals("S") {
			got += v.ID
		}
		if got != want {
			t.Errorf("%s: got %q, want %q", history, got, want)
		}
	}
}

func TestDecisiveBackups(t *testing.T) {
	for name, c := range map[string]struct {
		history, id string
		want        bool
	}{
		"the only one":                      {"aV11", "V-1", false},
		"the only one of its cluster":       {"aV11 bW12", "V-1", false},
		"not its volume's last":             {"aV11 aV22", "V-1", false},
		"an older one would remain":         {"aV11 aV22", "V-2", true},
		"an older volume would remain":      {"aU19 aV31@2", "V-3", true},
		"an older, empty volume too":        {"aU19 aV31", "V-3", true},
		"its volume was replaced":           {"aU19 aV31@2", "U-1", false},
		"it causes a refusal":               {"aU11 aV32", "U-1", false},
		"a later one has no position":       {"aU11 aV02", "U-1", false},
		"it shows a failover":               {"aU11 bV12<U-1 bW33@2", "V-1", true},
		"it is restored, and replaced":      {"aU11 aV22<U-1 aW43@3", "V-2", false},
		"another cluster has a later one":   {"aU11 aV32 bW53", "V-3", true},
		"it links two volumes":              {"aU11 aV22<U-1 aW33<V-2", "V-2", true},
		"an older volume would be the only": {"aU11 aV22 aW33<V-2!", "V-2", true},
	} {
		if got := Decisive(historyOf(c.history), c.id); got != c.want {
			t.Errorf("%s: got %t", name, got)
		}
	}
}
