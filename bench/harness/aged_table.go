package main

import (
	"fmt"
	"io"
	"slices"
)

// The labels that follow a job's name, and that agedTargets may use.
const (
	agedRate  = ": IOPS"
	agedRatio = ": IOPS ÷ new"
)

// agedTable holds the figures of an agedRun.
type agedTable struct {
	peers  []string
	labels []string               // of the rows
	rounds map[agedCell][]float64 // in the order in which they ran
}

type agedCell struct{ label, peer string }

func (t *agedTable) add(label, peer string, value float64) {
	if t.rounds == nil {
		t.rounds = map[agedCell][]float64{}
	}
	if !slices.Contains(t.labels, label) {
		t.labels = append(t.labels, label)
	}
	cell := agedCell{label, peer}
	t.rounds[cell] = append(t.rounds[cell], value)
}

func (t *agedTable) median(label, peer string) float64 {
	return median(slices.Clone(t.rounds[agedCell{label, peer}]))
}

// ratio is the median of the rounds' ratios, or 0 if there is none.
func (t *agedTable) ratio(label, a, b string) float64 {
	as, bs := t.rounds[agedCell{label, a}], t.rounds[agedCell{label, b}]
	ratios := make([]float64, min(len(as), len(bs)))
	for i := range ratios {
		ratios[i] = quotient(as[i], bs[i])
	}
	return median(ratios)
}

// print prints the medians, the ratios of the first peer to the others, and the targets.
func (t *agedTable) print(w io.Writer) {
	first, others := t.peers[0], t.peers[1:]
	lines := [][]string{{"", first}}
	for _, other := range others {
		lines[0] = append(lines[0], other, "÷ "+other)
	}
	for _, label := range t.labels {
		line := []string{label, figure(t.median(label, first))}
		for _, other := range others {
			line = append(line, figure(t.median(label, other)), figure(t.ratio(label, first, other)))
		}
		lines = append(lines, line)
	}
	printTable(w, lines)
	for _, goal := range agedTargets {
		if v := (verdict{goal, t.median(goal.metric.name, "gabion")}); v.ratio > 0 {
			fmt.Fprintln(w, "target", v)
		}
	}
}
