package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"github.com/gabion-storage/gabion/bench/internal/peer"
)

// Report holds all measurements of a run. -save stores it as JSON.
type Report struct {
	Results []*Result `json:"results"`
}

// Result holds the measurements in one setup.
type Result struct {
	Host  Host       `json:"host"`
	Setup Setup      `json:"setup"`
	Peers []PeerInfo `json:"peers"` // the first is compared with each of the others
	Rows  []*Row     `json:"rows"`

	SharedDiskBytes int64 `json:"shared_disk_bytes,omitempty"` // the value of -disk-size
}

// PeerInfo describes one peer of a Result.
type PeerInfo struct {
	Name string `json:"name"`
	peer.Info
	Rival   bool   `json:"rival,omitempty"`   // neither a build of Gabion nor the floor
	Skipped string `json:"skipped,omitempty"` // why it did not start
}

// Row is one job of one case.
type Row struct {
	Case    string              `json:"case"`
	Job     string              `json:"job"`
	Size    int64               `json:"volume_bytes"`
	Seconds float64             `json:"round_seconds,omitempty"` // 0 if a round is a number of requests
	Peers   map[string]*Samples `json:"peers"`
}

// Samples are one peer's rounds, in the order in which they ran.
type Samples struct {
	Rounds          []Sample `json:"rounds,omitempty"`
	Skipped         string   `json:"skipped,omitempty"` // why it has no rounds, or not all
	CallsPerRequest float64  `json:"system_calls_per_request,omitempty"`
}

// Sample is one round of one job against one peer.
type Sample struct {
	Requests     int64   `json:"requests"`
	WrittenBytes int64   `json:"written_bytes,omitempty"`
	IOPS         float64 `json:"iops"`
	MeanMicros   float64 `json:"latency_mean_us"`
	P50Micros    float64 `json:"latency_p50_us"`
	P99Micros    float64 `json:"latency_p99_us"`
	CPUMicros    float64 `json:"server_cpu_us_per_request"`
	ClientMicros float64 `json:"client_cpu_us_per_request"`
	UserMicros   float64 `json:"server_user_us_per_request,omitempty"`
	SystemMicros float64 `json:"server_system_us_per_request,omitempty"`
	Switches     float64 `json:"server_context_switches_per_request,omitempty"`
	Segments     float64 `json:"tcp_segments_per_request,omitempty"` // including the client's
	// The device counts are per replica. Amplification divides its bytes by WrittenBytes.
	DeviceFlushes float64 `json:"device_flushes_per_request,omitempty"`
	DeviceBytes   float64 `json:"device_bytes_per_request,omitempty"`
	Amplification float64 `json:"device_bytes_per_written_byte,omitempty"`
	// Foreign is the fraction of all CPU time used by processes other than the server and fio.
	Foreign float64 `json:"foreign_cpu"`
	// Stolen is the part that the hypervisor took.
	Stolen float64 `json:"stolen_cpu"`

	Hot      *Sample       `json:"hot,omitempty"` // the same job before the pause or the snapshot
	Snapshot *SnapshotCost `json:"snapshot,omitempty"`
}

// SnapshotCost is what a snapshot and a round of writes have cost one replica.
type SnapshotCost struct {
	Fragments    int     `json:"fragments,omitempty"`
	SpaceBytes   int64   `json:"space_bytes,omitempty"`
	FirstSeconds float64 `json:"first_snapshot_seconds"`
	NextSeconds  float64 `json:"next_snapshot_seconds"`
}

// warning is empty unless something else used the machine during the round. The kernel's threads
// for loop devices count as foreign, so with disks in memory only steal time is evidence.
func (s Sample) warning(setup Setup) string {
	if s.Stolen > 0.02 || s.Foreign > 0.05 && !setup.inMemory() {
		return fmt.Sprintf("  NOISY: other processes used %.0f %% of the cores, steal time was %.0f %%", 100*s.Foreign, 100*s.Stolen)
	}
	return ""
}

// metric is a figure of a round. Its value is 0 if the round does not have it.
type metric struct {
	name          string
	lowerIsBetter bool
	of            func(Sample) float64
}

var (
	iops      = metric{"IOPS", false, func(s Sample) float64 { return s.IOPS }}
	p50       = metric{"p50 µs", true, func(s Sample) float64 { return s.P50Micros }}
	p99       = metric{"p99 µs", true, func(s Sample) float64 { return s.P99Micros }}
	serverCPU = metric{"CPU µs/req", true, func(s Sample) float64 { return s.CPUMicros }}
	clientCPU = metric{"fio µs/req", true, func(s Sample) float64 { return s.ClientMicros }}

	userCPU         = metric{"user µs/req", true, func(s Sample) float64 { return s.UserMicros }}
	systemCPU       = metric{"system µs/req", true, func(s Sample) float64 { return s.SystemMicros }}
	contextSwitches = metric{"switches/req", true, func(s Sample) float64 { return s.Switches }}
	tcpSegments     = metric{"segments/req", true, func(s Sample) float64 { return s.Segments }}

	deviceFlushes = metric{"flushes/req", true, func(s Sample) float64 { return s.DeviceFlushes }}
	deviceKiB     = metric{"device KiB/req", true, func(s Sample) float64 { return s.DeviceBytes / 1024 }}
	amplification = metric{"device ÷ written", true, func(s Sample) float64 { return s.Amplification }}

	hotIOPS  = hotMetric("hot IOPS", iops)
	hotP50   = hotMetric("hot p50 µs", p50)
	retained = metric{"IOPS ÷ hot", false, func(s Sample) float64 { return quotient(s.IOPS, hotIOPS.of(s)) }}
	slowdown = metric{"p50 ÷ hot", true, func(s Sample) float64 { return quotient(s.P50Micros, hotP50.of(s)) }}

	fragments     = costMetric("fragments", func(c SnapshotCost) float64 { return float64(c.Fragments) })
	space         = costMetric("space MiB", func(c SnapshotCost) float64 { return float64(c.SpaceBytes) / mib })
	firstSnapshot = costMetric("first snapshot ms", func(c SnapshotCost) float64 { return 1e3 * c.FirstSeconds })
	nextSnapshot  = costMetric("next snapshot ms", func(c SnapshotCost) float64 { return 1e3 * c.NextSeconds })
)

func hotMetric(name string, m metric) metric {
	return metric{name, m.lowerIsBetter, func(s Sample) float64 {
		if s.Hot == nil {
			return 0
		}
		return m.of(*s.Hot)
	}}
}

func costMetric(name string, of func(SnapshotCost) float64) metric {
	return metric{name, true, func(s Sample) float64 {
		if s.Snapshot == nil {
			return 0
		}
		return of(*s.Snapshot)
	}}
}

// addRow adds an empty row for every peer that has started.
func (r *Result) addRow(b benchCase, job string) *Row {
	row := &Row{Case: b.name, Job: job, Size: b.size, Peers: map[string]*Samples{}}
	if b.state != idle && job != fill {
		row.Seconds = b.length.Seconds()
	}
	for _, p := range r.Peers {
		if p.Skipped == "" {
			row.Peers[p.Name] = new(Samples)
		}
	}
	r.Rows = append(r.Rows, row)
	return row
}

func (r *Row) dropped(peer string) bool { return r.Peers[peer].Skipped != "" }

func (r *Row) rounds(peer string) []Sample {
	if s := r.Peers[peer]; s != nil {
		return s.Rounds
	}
	return nil
}

// median is the median of a peer's rounds, or 0 if it has none.
func (r *Row) median(m metric, peer string) float64 {
	var v []float64
	for _, s := range r.rounds(peer) {
		v = append(v, m.of(s))
	}
	return median(v)
}

// ratio is the median of the rounds' ratios, or 0 if there is none. It compares neighbours in
// time, so a slow drift of the machine cancels out.
func (r *Row) ratio(m metric, a, b string) float64 {
	var v []float64
	as, bs := r.rounds(a), r.rounds(b)
	for i := range min(len(as), len(bs)) {
		if q := quotient(m.of(as[i]), m.of(bs[i])); q > 0 {
			v = append(v, q)
		}
	}
	return median(v)
}

func quotient(a, b float64) float64 {
	if b == 0 {
		return 0
	}
	return a / b
}

func median(v []float64) float64 {
	if len(v) == 0 {
		return 0
	}
	slices.Sort(v)
	return (v[(len(v)-1)/2] + v[len(v)/2]) / 2
}

// save replaces the file atomically. Without a path, it does nothing.
func (r *Report) save(path string) error {
	if path == "" {
		return nil
	}
	b, err := json.MarshalIndent(r, "", "  ")
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	if err := os.WriteFile(path+".new", append(b, '\n'), 0o644); err != nil {
		return err
	}
	return os.Rename(path+".new", path)
}

// merge adds the results of a saved report. Its rows replace earlier ones of the same setup, case
// and job as a whole, so that a row never compares figures of different runs.
func (r *Report) merge(saved []byte) error {
	var next Report
	if err := json.Unmarshal(saved, &next); err != nil {
		return err
	}
	if len(next.Results) == 0 {
		return errors.New("it holds no results")
	}
	for _, result := range next.Results {
		if result == nil || slices.Contains(result.Rows, nil) {
			return errors.New("a result or a row is null")
		}
		if i := slices.IndexFunc(r.Results, func(old *Result) bool { return old.Setup == result.Setup }); i >= 0 {
			r.Results[i].merge(result)
		} else {
			r.Results = append(r.Results, result)
		}
	}
	return nil
}

func (r *Result) merge(next *Result) {
	for _, p := range next.Peers {
		if i := slices.IndexFunc(r.Peers, func(old PeerInfo) bool { return old.Name == p.Name }); i < 0 {
			r.Peers = append(r.Peers, p)
		} else if p.Skipped == "" {
			r.Peers[i] = p
		}
	}
	for _, row := range next.Rows {
		if i := slices.IndexFunc(r.Rows, func(old *Row) bool { return old.Case == row.Case && old.Job == row.Job }); i < 0 {
			r.Rows = append(r.Rows, row)
		} else if row.measured() {
			r.Rows[i] = row
		}
	}
}

// measured reports whether any peer has a round.
func (r *Row) measured() bool {
	for peer := range r.Peers {
		if len(r.rounds(peer)) > 0 {
			return true
		}
	}
	return false
}
