package main

import (
	"encoding/json"
	"encoding/xml"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/bench/internal/peer"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func withIOPS(values ...float64) *Samples {
	s := new(Samples)
	for _, v := range values {
		s.Rounds = append(s.Rounds, Sample{IOPS: v})
	}
	return s
}

func exampleResult(rows ...*Row) *Result {
	three := peer.Info{Replicas: 3}
	return &Result{
		Setup: Setup{Replicas: 3, IOMode: "direct", Disks: memoryDisks, Checksums: true},
		Peers: []PeerInfo{
			{Name: "gabion", Info: three}, {Name: "release", Info: three}, {Name: "a<b", Info: three, Rival: true},
			{Name: "nbdkit", Info: peer.Info{Replicas: 1}, Rival: true}, {Name: "absent", Skipped: "it is not installed"},
		},
		Rows: rows,
	}
}

func flushRow(gabion float64) *Row {
	return &Row{Case: "flush", Job: writeFlush, Peers: map[string]*Samples{
		"gabion": withIOPS(gabion), "release": withIOPS(2000), "a<b": withIOPS(4000), "nbdkit": withIOPS(1000),
	}}
}

// A slow round slows both peers; the ratio must not see it.
func TestRatioComparesNeighbours(t *testing.T) {
	row := Row{Peers: map[string]*Samples{"a": withIOPS(200, 20, 240), "b": withIOPS(100, 10, 20), "interrupted": withIOPS(50), "skipped": {}}}
	for other, want := range map[string]float64{"b": 2, "interrupted": 4, "skipped": 0, "absent": 0} {
		if got := row.ratio(iops, "a", other); got != want {
			t.Errorf("ratio to %s is %v, want %v", other, got, want)
		}
	}
}

func TestRivalIsJudgedOnlyAtEqualDurability(t *testing.T) {
	r := exampleResult()
	r.Peers[2].SyncsAll = true
	for row, want := range map[*Row]int{{Case: "hot", Job: writeDepth1}: 0, {Case: "hot", Job: readDepth1}: 1, flushRow(1): 1} {
		if got := r.peersOf(target{peer: rivals}, row); len(got) != want {
			t.Errorf("%s in %s is compared with %v", row.Job, row.Case, got)
		}
	}
}

func TestSummaryJudgesTargetsAndNamesWhatWasSkipped(t *testing.T) {
	r := exampleResult(flushRow(3000),
		&Row{Case: "idle", Job: writeDepth1, Peers: map[string]*Samples{
			"gabion": {Rounds: []Sample{{P50Micros: 260, Hot: &Sample{P50Micros: 200}}}},
		}},
		&Row{Case: "snapshot", Job: writeDepth32, Peers: map[string]*Samples{
			"nbdkit": {Skipped: "it has no snapshots"},
		}})
	var out strings.Builder
	r.printSummary(&out)
	for _, want := range []string{
		"  IOPS ÷ a<b 0.75 ≥ 1 MISSED\n", // nbdkit has fewer replicas
		"p50 ÷ hot 1.30 ≤ 1.2 MISSED",
		"skipped nbdkit in the case snapshot: it has no snapshots", "skipped absent: it is not installed",
	} {
		if !strings.Contains(out.String(), want) {
			t.Errorf("the summary lacks %q:\n%s", want, &out)
		}
	}
}

func TestPlotShowsTheLatestSavedRow(t *testing.T) {
	dir := t.TempDir()
	var paths []string
	for i, row := range []*Row{flushRow(500), flushRow(3000), {Case: "flush", Job: writeFlush}} { // the last was interrupted
		paths = append(paths, filepath.Join(dir, fmt.Sprint(i)))
		testkit.Check(t, (&Report{Results: []*Result{exampleResult(row)}}).save(paths[i]))
	}
	testkit.Check(t, plotSaved(paths, dir, io.Discard))
	svg, err := os.ReadFile(filepath.Join(dir, "3-replicas-direct-xfs-on-tmpfs-flush.svg"))
	testkit.Check(t, err)
	var chart struct {
		Texts []string `xml:"text"`
		Rects []struct {
			Width int `xml:"width,attr"`
		} `xml:"rect"`
	}
	testkit.Check(t, xml.Unmarshal(svg, &chart))
	var bars []int
	for _, rect := range chart.Rects[1:] {
		bars = append(bars, rect.Width)
	}
	if want := []int{longestBar * 3 / 4, longestBar / 2, longestBar, longestBar / 4}; !slices.Equal(bars, want) {
		t.Errorf("the bars are %v, want %v", bars, want)
	}
	if want := []string{"gabion", "3,000", "release", "2,000", "a<b", "4,000", "nbdkit (1 replica)", "1,000"}; !slices.Equal(chart.Texts[3:], want) {
		t.Errorf("the labels are %q, want %q", chart.Texts[3:], want)
	}
}

func FuzzMergeReport(f *testing.F) {
	saved, _ := json.Marshal(Report{Results: []*Result{exampleResult(flushRow(3000))}})
	f.Add(saved)
	f.Add([]byte(`{"results":[{"peers":[{"name":"a"}],"rows":[{"case":"idle","peers":{"a":null}}]}]}`))
	f.Add([]byte(`{"results":[null]}`))
	f.Fuzz(func(_ *testing.T, saved []byte) {
		var report Report
		for range 2 { // the second time, it replaces rows
			if report.merge(saved) != nil {
				return
			}
		}
		for _, r := range report.Results {
			r.printFigures(io.Discard, r.Rows)
			r.printSummary(io.Discard)
		}
	})
}
