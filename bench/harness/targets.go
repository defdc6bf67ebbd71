package main

import (
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/bench/internal/peer"
)

// rivals stands for every other storage system with as many replicas as the setup.
const rivals = "*"

// slowFlushTime is the -flush-time at which slowFlushTargets apply.
const slowFlushTime = "4ms"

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
		{"idle", "", slowdown, "", 1.2},
		{"snapshot-start", "", retained, "", 0.5},
		{"many", writeDepth1, iops, "vitastor", 1.5},
		{"many", writeDepth1, tcpSegments, "", 3.5},
		{"many", writeDepth1, contextSwitches, "", 1.5},
		{"many", writeFlush, iops, "vitastor", 1.4},
		{"many", writeFlush, contextSwitches, "", 2.5},
		{"many", readDepth1, iops, "vitastor", 1},
		{"many", readDepth32, iops, "vitastor", 1},
		{"log-snapshot", logFlush, deviceFlushes, "", 1.1},
		{"", readDepth32, serverCPU, "vitastor", 1},
		{"", "", iops, rivals, 1},
	}
	slowFlushTargets = []target{
		{"many", writeFlush, deviceFlushes, "", 0.2},
		{"many-snapshot", writeFlush, deviceFlushes, "", 0.2},
		{"log-snapshot", logFlush, deviceFlushes, "", 1.1},
	}
	agedTargets = []target{
		{metric: metric{name: listedScan.name + agedRatio}, bound: 0.9},
		{metric: metric{name: queuedWrites.name + agedRatio}, bound: 0.5},
	}
	mixedTargets    = []target{{mixedCase, "", iops, "vitastor", 1.5}}
	mixedTLSTargets = []target{{mixedCase, "", iops, "vitastor", 1.2}}
	cachedTargets   = []target{{"", "", iops, "nbdkit", 1.1}}
	tlsTargets      = []target{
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
	case s.FlushTime == slowFlushTime:
		return slowFlushTargets
	case s.FlushTime != "":
		return nil
	case s.TLS && s.Cache != "" && s.Delay == mixedDelay:
		return slices.Concat(tlsTargets, mixedTLSTargets)
	case s.TLS:
		return tlsTargets
	case s.Cache != "" && s.Delay == mixedDelay:
		return slices.Concat(checksumTargets[s.Cache], mixedTargets)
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

// verdicts returns the targets that a row has the figures for. Of several targets for the same
// metric and peer, the first applies.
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
			same := func(earlier verdict) bool { return earlier.metric.name == t.metric.name && earlier.peer == t.peer }
			if v.ratio > 0 && !slices.ContainsFunc(verdicts, same) {
				verdicts = append(verdicts, v)
			}
		}
	}
	return verdicts
}

// peersOf returns the peers that a target compares a row with. A rival must be equally durable.
func (r *Result) peersOf(t target, row *Row) (names []string) {
	if t.benchCase == mixedCase && !slices.ContainsFunc(r.Peers, func(p PeerInfo) bool { return p.Name == t.peer && p.onEqualTerms() }) {
		return nil
	}
	if t.peer != rivals {
		return []string{t.peer}
	}
	readsOrFlushes := []string{readDepth1, readDepth32, readConns4, readBulk, writeFlush, logFlush}
	synced := row.Case == "write-through" || slices.Contains(readsOrFlushes, row.Job)
	for _, p := range r.Peers {
		if p.Rival && p.Replicas >= r.Setup.Replicas && (synced || !p.SyncsAll) {
			names = append(names, p.Name)
		}
	}
	return names
}

// onEqualTerms reports whether the peer is known to run as the target of the case mixed requires.
func (p PeerInfo) onEqualTerms() bool { return p.Checksums == peer.On && p.TLS == peer.Off }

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
