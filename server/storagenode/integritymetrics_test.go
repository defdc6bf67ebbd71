package storagenode

import (
	"maps"
	"testing"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/replica"
)

// scrape returns the sum of each metric's series.
func scrape(t *testing.T, read func(process.Scrape)) map[string]float64 {
	t.Helper()
	registry := prometheus.NewPedanticRegistry()
	registry.MustRegister(process.Collector(read))
	families, err := registry.Gather()
	testkit.Check(t, err)
	sums := map[string]float64{}
	for _, f := range families {
		for _, m := range f.GetMetric() {
			sums[f.GetName()] += m.GetCounter().GetValue() + m.GetGauge().GetValue()
		}
	}
	return sums
}

func TestIntegrityMetricsOfAFailedDisk(t *testing.T) {
	disks := []replica.Report{{Path: "/d", Integrity: image.Integrity{
		CorruptBlocks: 1, RepairedBlocks: 2, DamagedPages: 3, ReadErrors: 4, CacheHits: 5, CacheMisses: 6, CacheBytes: 7,
	}}}
	want := map[string]float64{
		"gabion_disk_corrupt_blocks_total": 1, "gabion_disk_repaired_blocks_total": 2, "gabion_disk_damaged_checksum_pages_total": 3,
		"gabion_disk_read_errors_total": 4, "gabion_disk_checksum_cache_hits_total": 5, "gabion_disk_checksum_cache_misses_total": 6,
		"gabion_disk_checksum_cache_bytes": 7,
	}
	if got := scrape(t, func(m process.Scrape) { integrityMetrics(m, disks) }); !maps.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestScrubMetricsShowTheLastFinishedScrub(t *testing.T) {
	running := &metapb.Scrub{Lost: 100}
	volumes := []*metapb.Volume{
		{Id: "a", Integrity: &metapb.VolumeIntegrity{Running: running, Last: &metapb.Scrub{FinishedAt: 1_700_000_000e9, Lost: 2, Conflicts: 3}}},
		{Id: "b", Integrity: &metapb.VolumeIntegrity{Running: running, Damage: &metapb.Damage{}}},
		{Id: "c"},
	}
	want := map[string]float64{
		"gabion_volume_last_scrub_timestamp_seconds": 1.7e9, "gabion_volume_lost_blocks": 2, "gabion_volume_conflicting_blocks": 3, "gabion_volume_damaged": 1,
	}
	if got := scrape(t, func(m process.Scrape) { scrubMetrics(m, volumes) }); !maps.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
