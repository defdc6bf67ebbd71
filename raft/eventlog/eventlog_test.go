package eventlog

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// series returns n alike events of one volume, a step apart.
func series(n int, from, step time.Duration) (events []*metapb.Event) {
	for i := range n {
		events = append(events, &metapb.Event{Type: "Attached", VolumeId: "v", Time: int64(from + time.Duration(i)*step)})
	}
	return events
}

func counts(list []*metapb.EventGroup) string {
	var words []string
	for _, g := range list {
		words = append(words, fmt.Sprint(g.Count))
	}
	return strings.Join(words, " ")
}

func TestBursts(t *testing.T) {
	const nine = "1 1 1 1 1 1 1 1 1"
	for name, c := range map[string]struct {
		events []*metapb.Event
		want   string
	}{
		"nine stay":           {series(9, 0, 1), nine},
		"ten collapse":        {series(10, 0, BurstGap), "10"},
		"too slow":            {series(10, 0, BurstGap+1), nine + " 1"},
		"a pause":             {slices.Concat(series(12, 0, 1), series(2, time.Minute, 1), series(11, 2*time.Minute, 1)), "12 1 1 11"},
		"longer than an hour": {series(140, 0, BurstGap), "121 19"},
		"a slower clock":      {slices.Concat(series(5, time.Second, 1), series(5, 0, 1)), "10"},
		"another node":        {append(slices.Repeat([]*metapb.Event{{Type: "NodeDown", Node: "m"}}, 10), &metapb.Event{Type: "NodeDown", Node: "n"}), "10 1"},
		"another consumer":    {append(series(9, 0, 1), &metapb.Event{Type: "Attached", VolumeId: "v", Node: "n"}), "10"},
		"another disk":        {append(series(10, 0, 1), &metapb.Event{Type: "Attached", DiskId: "d"}), "10 1"},
		"another actor":       {append(series(10, 0, 1), &metapb.Event{Type: "Attached", Actor: "a"}), "10 1"},
	} {
		if got := counts(Select(nil, nil, c.events)); got != c.want {
			t.Errorf("%s: %s, want %s", name, got, c.want)
		}
	}
}

func TestArchivedBurstMatchesItsOnlyVolume(t *testing.T) {
	one := Select(nil, nil, series(10, 0, 1))[0]
	several := Join(one, &metapb.Event{VolumeId: "other"})
	if q := (&metapb.ListEventsRequest{VolumeId: "v"}); !Matches(q, one) || Matches(q, several) {
		t.Errorf("one volume matches: %t; several: %t", Matches(q, one), Matches(q, several))
	}
}

func TestBurstOnSeveralNodesNamesNone(t *testing.T) {
	first := &metapb.Event{VolumeId: "v", Node: "n1"}
	same, mixed := Join(Single(first), first), Join(Single(first), &metapb.Event{VolumeId: "v", Node: "n2"})
	if same.First.Node != "n1" || mixed.First.Node != "" || first.Node != "n1" {
		t.Errorf("one node: %v; two: %v; the first event is now %v", same, mixed, first)
	}
}

// Every event is counted once, and it does not matter where the archive ends.
func TestGroupingLosesNothing(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var events []*metapb.Event
		var now time.Duration
		want := map[Kind]int64{}
		for i := range rapid.IntRange(30, 120).Draw(t, "events") {
			if now += time.Second; rapid.IntRange(0, 30).Draw(t, "pause") == 15 {
				now += time.Minute
			}
			e := &metapb.Event{Index: uint64(i), Time: int64(now), Type: rapid.SampledFrom([]string{"A", "B"}).Draw(t, "type"),
				VolumeId: rapid.SampledFrom([]string{"v", "w"}).Draw(t, "volume")}
			events = append(events, e)
			want[KindOf(e)]++
		}
		whole := Select(nil, nil, events)
		for _, g := range whole {
			want[KindOf(g.First)] -= g.Count
		}
		for kind, missing := range want {
			if missing != 0 {
				t.Fatalf("%d events of %v are missing", missing, kind)
			}
		}
		cut := rapid.IntRange(0, len(events)).Draw(t, "cut")
		archived := Select(nil, nil, events[:cut])
		slices.Reverse(archived)
		before := fmt.Sprint(archived)
		if split := Select(nil, archived, events[cut:]); fmt.Sprint(split) != fmt.Sprint(whole) || fmt.Sprint(archived) != before {
			t.Fatalf("%s in one part, %s in two, or the archive was modified", counts(whole), counts(split))
		}
	})
}
