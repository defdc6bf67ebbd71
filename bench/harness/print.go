package main

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"text/tabwriter"

	"github.com/gabion-storage/gabion/bench/internal/peer"
)

// columns are the figures of a case's table. A column without any value is left out.
var columns = []metric{
	iops, p50, p99, serverCPU, userCPU, systemCPU, contextSwitches, tcpSegments, clientCPU,
	deviceFlushes, deviceKiB, amplification,
	hotIOPS, retained, hotP50, slowdown, fragments, space, firstSnapshot, nextSnapshot,
}

func printTable(w io.Writer, lines [][]string) {
	t := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	for _, cells := range lines {
		fmt.Fprintln(t, strings.Join(cells, "\t"))
	}
	_ = t.Flush()
}

// figure formats a value with three or more significant digits, and 0 as a dash.
func figure(v float64) string {
	switch {
	case v <= 0:
		return "-"
	case v < 10:
		return fmt.Sprintf("%.2f", v)
	case v < 100:
		return fmt.Sprintf("%.1f", v)
	}
	digits := strconv.FormatFloat(v, 'f', 0, 64)
	for i := len(digits) - 3; i > 0; i -= 3 {
		digits = digits[:i] + "," + digits[i:]
	}
	return digits
}

func (r *Result) printConditions(w io.Writer) {
	h := r.Host
	fmt.Fprintf(w, "\n== %v\n%s, %d cores, kernel %s, %s, %s, commit %s, %s\n\n", r.Setup, h.CPU, h.Cores, h.Kernel, h.Go, h.Fio, h.Commit, h.Date)
	lines := [][]string{{"peer", "replicas", "TLS", "checksums", "durability", "version"}}
	for _, p := range r.Peers {
		if p.Skipped == "" {
			lines = append(lines, []string{p.Name, fmt.Sprint(p.Replicas), p.TLS.String(), p.Checksums.String(), p.Durability, p.Version})
		}
	}
	printTable(w, lines)
}

// printFigures prints the medians of some rows.
func (r *Result) printFigures(w io.Writer, rows []*Row) {
	shown := slices.DeleteFunc(slices.Clone(columns), func(m metric) bool {
		return !slices.ContainsFunc(rows, func(row *Row) bool { return r.largest(row, m) > 0 })
	})
	header := []string{"case", "job", "peer"}
	for _, m := range shown {
		header = append(header, m.name)
	}
	lines := [][]string{append(header, "notes")}
	for _, row := range rows {
		for _, p := range r.Peers {
			if row.Peers[p.Name] == nil {
				continue
			}
			line := []string{row.Case, row.Job, p.Name}
			for _, m := range shown {
				line = append(line, figure(row.median(m, p.Name)))
			}
			lines = append(lines, append(line, row.Peers[p.Name].notes(r.Setup)))
		}
	}
	fmt.Fprintln(w)
	printTable(w, lines)
}

// largest is the largest median of any peer.
func (r *Result) largest(row *Row, m metric) (largest float64) {
	for _, p := range r.Peers {
		largest = max(largest, row.median(m, p.Name))
	}
	return largest
}

func (s *Samples) notes(setup Setup) string {
	var notes []string
	if s.CallsPerRequest > 0 {
		notes = append(notes, fmt.Sprintf("%.2f system calls per request", s.CallsPerRequest))
	}
	noisy := slices.DeleteFunc(slices.Clone(s.Rounds), func(x Sample) bool { return x.warning(setup) == "" })
	if len(noisy) > 0 {
		notes = append(notes, fmt.Sprintf("%d of %d rounds noisy", len(noisy), len(s.Rounds)))
	}
	if s.Skipped != "" {
		notes = append(notes, "skipped: "+s.Skipped)
	}
	return strings.Join(notes, "; ")
}

// printSummary prints the ratios of the first peer to the others, the targets, and what was skipped.
func (r *Result) printSummary(w io.Writer) {
	started := slices.DeleteFunc(slices.Clone(r.Peers), func(p PeerInfo) bool { return p.Skipped != "" })
	if len(started) > 0 {
		r.printRatios(w, started[0].Name, started[1:])
	}
	r.printCaveats(w)
	for _, p := range r.Peers {
		if p.Skipped != "" {
			fmt.Fprintf(w, "skipped %s: %s\n", p.Name, p.Skipped)
		}
		var previous string
		for _, row := range r.Rows {
			if s := row.Peers[p.Name]; s != nil && s.Skipped != "" && row.Case != previous {
				fmt.Fprintf(w, "skipped %s in the case %s: %s\n", p.Name, row.Case, s.Skipped)
				previous = row.Case
			}
		}
	}
}

// printCaveats says where the run differs from its setup, or from the definition of its case.
func (r *Result) printCaveats(w io.Writer) {
	for _, p := range r.Peers {
		var missing []string
		if r.Setup.TLS && p.TLS == peer.Off {
			missing = append(missing, "TLS")
		}
		if r.Setup.Checksums && p.Checksums == peer.Off {
			missing = append(missing, "checksums")
		}
		if len(missing) > 0 {
			fmt.Fprintf(w, "%s runs without %s\n", p.Name, strings.Join(missing, " and "))
		}
	}
	if slices.ContainsFunc(r.Rows, func(row *Row) bool { return row.Case == mixedCase }) {
		r.printMixedCaveats(w)
	}
}

func (r *Result) printMixedCaveats(w io.Writer) {
	if r.Setup.Delay != mixedDelay {
		fmt.Fprintf(w, "the case mixed ran with %s network delay; its target needs bench/delay %s\n", cmp.Or(r.Setup.Delay, "no"), mixedDelay)
	}
	if slices.ContainsFunc(r.Peers, func(p PeerInfo) bool { return p.Rival && p.Skipped == "" && !p.onEqualTerms() }) {
		fmt.Fprintln(w, "the target of the case mixed needs a rival with checksums on and TLS off")
	}
}

func (r *Result) printRatios(w io.Writer, first string, others []PeerInfo) {
	fmt.Fprintf(w, "\n== %v: IOPS of %s, and its ratios to the other peers\n", r.Setup, first)
	header := []string{"case", "job", "IOPS"}
	for _, p := range others {
		header = append(header, "÷ "+p.Name)
	}
	lines := [][]string{append(header, "targets")}
	for _, row := range r.Rows {
		line := []string{row.Case, row.Job, figure(row.median(iops, first))}
		for _, p := range others {
			line = append(line, figure(row.ratio(iops, first, p.Name)))
		}
		var verdicts []string
		for _, v := range r.verdicts(row) {
			verdicts = append(verdicts, v.String())
		}
		lines = append(lines, append(line, strings.Join(verdicts, "; ")))
	}
	printTable(w, lines)
}
