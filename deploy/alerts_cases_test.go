package deploy_test

// series maps a series, without its cluster, to a value for each of the minutes 0 to 70, in
// promtool's notation: "5+2x70" starts at 5 and rises by 2.
type series map[string]string

const (
	always  = "1x70"
	never   = "0x70"
	justNow = "0x69 1" // only in the last minute
	rising  = "1+1x70"
	absent  = ""
)

const (
	disk       = `instance="n1",disk_id="d1",path="/a"`
	online     = `gabion_disk_online{` + disk + `}`
	hung       = `gabion_disk_hung{` + disk + `}`
	slow       = `gabion_disk_slow{` + disk + `}`
	available  = `gabion_disk_available_bytes{` + disk + `}`
	readErrors = `gabion_disk_read_errors_total{` + disk + `}`
	corrupt    = `gabion_disk_corrupt_blocks_total{` + disk + `}`
	corrupting = `gabion_disk_corrupting{instance="n2",server="n1",disk_id="d1",path="/a"}`
	leader     = `gabion_raft_leader{instance="n1"}`
	committed  = `gabion_raft_commit_index{instance="n1"}`
	applied    = `gabion_raft_applied_index{instance="n1"}`
	heard      = `gabion_server_up{instance="n1",server="n2",rack="r2"}`
	expiry     = `gabion_tls_certificate_expiry_timestamp_seconds{instance="n1",issuer="external"}`
	lifetime   = `gabion_tls_certificate_lifetime_seconds{instance="n1",issuer="external"}`
	device     = `gabion_device_health{instance="w1",volume_id="a",device="/dev/nbd0"}`
	movesLeft  = "gabion_rebalance_left_bytes"
)

func reclaimable(leader string) string {
	return `gabion_disk_reclaimable_bytes{instance="` + leader + `",disk_id="d1"}`
}

func up(instance string) string    { return `up{job="gabion-server",instance="` + instance + `"}` }
func volumes(health string) string { return `gabion_volumes{kind="volume",health="` + health + `"}` }
func moves(state string) string    { return `gabion_rebalance_moves{state="` + state + `"}` }
func of(id, metric string) string  { return "gabion_volume_" + metric + `{volume_id="` + id + `"}` }

func requests(state string) string {
	return `gabion_volume_requests{volume_id="a",state="` + state + `"}`
}

func waits(id, reason string) string {
	return `gabion_volume_wait_seconds{volume_id="` + id + `",waits_for="` + reason + `",server="n2",disk_id="d2"}`
}

func epochOn(instance string) string {
	return `gabion_volume_cache_epoch{volume_id="a",instance="` + instance + `"}`
}

var healthy = series{
	up("n1"): always, up("n2"): always, leader: always, `gabion_raft_leader{instance="n2"}`: never,
	heard: always, `gabion_server_up{instance="n1",server="n1",rack="r1"}`: always,
	committed: "9x70", applied: "9x70", expiry: "7000000x70", lifetime: "7776000x70",
	online: always, available: "6000x70", `gabion_disk_capacity_bytes{` + disk + `}`: "10000x70",
	readErrors: never, corrupt: never, device: never, epochOn("n1"): always,
	volumes("healthy"): "1000x70", volumes("resyncing"): never, volumes("degraded"): never, volumes("blocked"): never,
	requests("running"): "32x70", requests("blocked"): never, of("a", "catchup_bytes"): never,
	moves("running"): never, moves("blocked"): never, movesLeft: never, "gabion_scrubs_overdue": never,
	of("a", "backup_overdue"): never, of("a", "backup_failing"): never, of("a", "snapshot_overdue"): never,
}

// busy is a cluster whose resyncs and moves make progress.
var busy = series{
	volumes("resyncing"): "100-1x70", of("a", "catchup_bytes"): "900-9x70", of("a", "copied_bytes_total"): rising,
	moves("running"): always, movesLeft: "900-9x70", committed: "9+5x70", applied: "8+5x70",
	volumes("degraded"): "900-9x70", // their moves are queued
}

// broken has every failure that suppresses an alert.
var broken = series{
	heard: never, online: never, corrupting: always, volumes("blocked"): always, of("a", "backup_overdue"): always,
	epochOn("n1"): never,
}

// alertCase has changes to a healthy cluster that raise this alert and no other, and similar changes
// that raise none.
type alertCase struct {
	alert, labels string
	fires, quiet  series
}

var alertCases = []alertCase{
	{"GabionMetricsMissing", "",
		series{up("n1"): never, up("n2"): never, leader: absent, heard: absent, `gabion_server_up{instance="n1",server="n1",rack="r1"}`: absent},
		series{up("n1"): "1x69 0", up("n2"): "1x69 0"}},
	{"GabionNoLeader", "", series{leader: never}, series{leader: "1x30 0x39", `gabion_raft_leader{instance="n2"}`: "0x35 1x34"}},
	{"GabionServerDown", `server="n2",rack="r2"`,
		series{heard: never, up("n2"): never, volumes("degraded"): "1000x70", moves("blocked"): "1000x70"},
		series{heard: "1x69 0"}},
	{"GabionScrapeFailing", `job="gabion-server",instance="n2"`, series{up("n2"): never}, series{`up{job="other",instance="n2"}`: never}},
	{"GabionMetadataStuck", `instance="n1"`, series{committed: "9+1x70"}, series{committed: "10+1x70", applied: "9+1x70"}},
	{"GabionCertificateExpiring", `instance="n1",issuer="external"`,
		series{expiry: "600000x70"},
		series{expiry: "50000x70", lifetime: "86400x70"}}, // valid for a day, and half of it is left

	{"GabionDiskOffline", disk,
		series{online: never, readErrors: rising, volumes("degraded"): "300x70", moves("blocked"): "300x70"},
		series{online: "1x69 0"}},
	{"GabionDiskImpaired", disk, series{hung: never, slow: always}, series{hung: "0x69 1", slow: never}},
	{"GabionDiskFillingUp", disk, series{available: "4000-10x70"}, series{available: "10000-60x70"}}, // the latter is a new disk
	{"GabionDiskFillingUp", disk,
		series{available: "2000-2x70", reclaimable("n2"): "50x70"},
		series{available: "2000-2x70", reclaimable("n2"): "3000x70"}},
	{"GabionDiskNearlyFull", disk,
		series{available: "900x70", reclaimable("n2"): "50x70", reclaimable("n3"): "_x60 50x9"}, // two leaders overlap
		series{available: "900x70", reclaimable("n2"): "200x70"}},
	{"GabionDiskNearlyFull", disk, series{available: "900x70"}, series{available: "900+5x70"}},
	{"GabionDiskErrors", disk, series{corrupt: "0x40 1x29"}, series{corrupt: "0 5x69", readErrors: "3x30 0x39"}}, // old errors, and a restart
	{"GabionDiskCorrupting", `server="n1",disk_id="d1",path="/a"`, series{corrupting: always, corrupt: rising}, series{corrupting: "1x30"}},

	{"GabionVolumesBlocked", "",
		series{volumes("blocked"): "1000x70", requests("blocked"): "8x70", device: always},
		series{requests("blocked"): justNow, `gabion_volumes{kind="snapshot",health="blocked"}`: always}},
	{"GabionVolumesBlocked", "", series{requests("space"): always}, series{requests("queued"): always}},
	{"GabionVolumesSlow", `waits_for="flush",server="n2"`,
		series{waits("a", "flush"): "7x70", waits("b", "flush"): "9x70"},
		series{waits("a", "flush"): "_x68 7 7 stale", waits("a", "lease"): "7x60 stale"}}, // a short spell, and one that is over
	{"GabionVolumesDamaged", "", series{of("a", "damaged"): always, of("b", "damaged"): always}, series{of("a", "damaged"): "1x30"}},
	{"GabionUnflushedWritesLost", "",
		series{epochOn("n1"): "1x30", epochOn("n2"): "_x31 2x39"},
		series{epochOn("n1"): "1x30", epochOn("n2"): "_x31 1x39"}}, // an ordinary failover
	{"GabionUnflushedWritesLost", "",
		series{epochOn("n1"): "1x30 2x39", of("b", "last_revert_timestamp_seconds"): "_x31 1800x39"},
		series{epochOn("n1"): "1x30 2x39", of("a", "last_revert_timestamp_seconds"): "_x31 1800x39"}},
	{"GabionDevicesDisconnected", `instance="w1"`, series{device: "2x70"}, series{device: justNow}},
	{"GabionVolumesDegraded", "", series{volumes("degraded"): "1000x70"}, series{volumes("degraded"): "0x60 1000x9"}},
	{"GabionResyncStuck", "",
		series{volumes("resyncing"): "2x70", of("a", "catchup_bytes"): "900x70"},
		series{volumes("resyncing"): "2x70", of("a", "catchup_bytes"): "900x70", of("b", "catchup_bytes"): "900-9x70"}},
	{"GabionMovesStuck", "",
		series{moves("running"): always, movesLeft: "900x70", volumes("resyncing"): always, of("a", "copied_bytes_total"): "5x70"},
		series{moves("running"): always, movesLeft: "900x70", volumes("resyncing"): always, of("a", "copied_bytes_total"): rising}},
	{"GabionMovesBlocked", "", series{moves("blocked"): always}, series{moves("queued"): always, movesLeft: "900x70"}},

	{"GabionNotRestorable", "",
		series{of("a", "restorable"): "0x70", of("b", "restorable"): "0x70", of("c", "restorable"): always},
		series{of("a", "restorable"): "1x60 0x9", of("b", "restorable"): always}},
	{"GabionBackupOverdue", "",
		series{of("a", "backup_overdue"): always, of("b", "backup_overdue"): always, of("a", "backup_failing"): always},
		series{of("a", "backup_overdue"): "1x60 0x9"}},
	{"GabionBackupFailing", "", series{of("a", "backup_failing"): always}, series{of("a", "backup_failing"): "0x40 1x29"}},
	{"GabionStandbyFailing", "", series{of("a", "standby_failing"): always}, series{of("a", "standby_failing"): "0x50 1x19"}},
	{"GabionSnapshotOverdue", "", series{of("a", "snapshot_overdue"): always}, series{of("a", "snapshot_overdue"): justNow}},
	{"GabionScrubOverdue", "", series{"gabion_scrubs_overdue": "40x70"}, series{"gabion_scrubs_overdue": "40x60 0x9"}},
}
