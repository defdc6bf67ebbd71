package main

import (
	"fmt"
	"slices"
)

// rivals stands for every other storage system with as many replicas as the setup.
const rivals = "*"

// target is a bound on a ratio of the peer named gabion to another peer. The ratio must be at
// least the bound, or at most the bound if lower values of the metric are better.
type target struct {
	benchCase, job string // empty: all
	metric         metric
	peer           string // empty: the bound is on the metric itself
	bound          float64
}

var (
	replicatedTargets = []target{
		{"new", writeDepth32, iops, "floor", 0.85},
		{"new", writeDepth1, iops, "release", 1.5},
		{"idle", "", slowdown, "", 1.2},
		{"snapshot-start", "", retained, "", 0.5},
		{"snapshot", "", iops, "release", 2},
		{"snapshot", "", fragments, "release", 0.25},
		{"flush", "", iops, "release", 1.4},
		{"many", writeDepth1, iops, "vitastor", 1.3},
		{"many", writeDepth1, tcpSegments, "", 3.5},
		{"many", writeDepth1, contextSwitches, "", 1.5},
		{"", readDepth32, serverCPU, "vitastor", 1},
		{"", "", iops, "release", 1},
		{"", "", iops, rivals, 1},
	}
	agedTargets = []target{
		{metric: metric{name: listedScan.name + agedRatio}, bound: 0.9},
		{metric: metric{name: queuedWrites.name + agedRatio}, bound: 0.5},
		{metric: metric{name: flushedWrites.name + agedRate}, peer: "release", bound: 1},
	}
	mixedTargets  = []target{{mixedCase, "", iops, "release", 1.5}}
	cachedTargets = []target{{"", "", iops, "nbdkit", 1.1}}
	tlsTargets    = []target{
		{"hot", readDepth32, iops, "plain", 0.8},
		{"hot", writeDepth32, iops, "plain", 0.8},
		{"hot", readBulk, iops, "plain", 0.7},
		{"hot", writeBulk, iops, "plain", 0.7},
	}
	checksumTargets = map[string][]target{
		cachedChecksums:   {{"", "", iops, "unchecked", 0.9}},
		uncachedChecksums: {{"", "", iops, "unchecked", 0.6}},
	}
)

func (s Setup) targets() []target {
	switch {
	case s.TLS && s.Delay == mixedDelay:
		return slices.Concat(tlsTargets, mixedTargets)
	case s.TLS:
		return tlsTargets
	case s.Cache != "":
		return checksumTargets[s.Cache]
	case s.Replicas == 3:
		return replicatedTargets
	case s.Replicas == 1 && s.IOMode == "buffered":
		return cachedTargets
	default:
		return nil
	}
}

// verdict is a target for one peer, and the measured ratio.
type verdict struct {
	target
	ratio float64
}

// verdicts returns the targets that a row has the figures for.
func (r *Result) verdicts(row *Row) (verdicts []verdict) {
	for _, t := range r.Setup.targets() {
		if t.benchCase != "" && t.benchCase != row.Case || t.job != "" && t.job != row.Job {
			continue
		}
		for _, t.peer = range r.peersOf(t, row) {
			v := verdict{t, row.ratio(t.metric, "gabion", t.peer)}
			if t.peer == "" {
				v.ratio = row.median(t.metric, "gabion")
			}
			if v.ratio > 0 {
				verdicts = append(verdicts, v)
			}
		}
	}
	return verdicts
}

// peersOf returns the peers that a target compares a row with. A rival must be equally durable.
func (r *Result) peersOf(t target, row *Row) (names []string) {
	if t.peer != rivals {
		return []string{t.peer}
	}
	reads := []string{readDepth1, readDepth32, readConns4, readBulk}
	synced := row.Case == "flush" || row.Case == "write-through" || slices.Contains(reads, row.Job)
	for _, p := range r.Peers {
		if p.Rival && p.Replicas >= r.Setup.Replicas && (synced || !p.SyncsAll) {
			names = append(names, p.Name)
		}
	}
	return names
}

func (v verdict) String() string {
	name, sign, met := v.metric.name, "≥", v.ratio >= v.bound
	if v.metric.lowerIsBetter {
		sign, met = "≤", v.ratio <= v.bound
	}
	if v.peer != "" {
		name += " ÷ " + v.peer
	}
	outcome := "MISSED"
	if met {
		outcome = "met"
	}
	return fmt.Sprintf("%s %.2f %s %v %s", name, v.ratio, sign, v.bound, outcome)
}
