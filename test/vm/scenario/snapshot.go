package scenario

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/test/vm/lab"
)

func snapshots() []lab.Scenario {
	return []lab.Scenario{
		{Name: "flushed-snapshot", Run: flushedSnapshot, Timeout: 5 * time.Minute},
		{Name: "postgresql-group", Run: postgresqlGroup, Database: true, Once: true, Memory: 2048, Timeout: 15 * time.Minute},
		{Name: "postgresql-live-restore", Run: postgresqlLiveRestore, Database: true, Once: true, Memory: 2048, Timeout: 15 * time.Minute},
	}
}

// flushedSnapshot: a snapshot holds a file that was closed without a sync. Without the plugin, a
// snapshot still succeeds, and says that it is only crash-consistent.
func flushedSnapshot(t *lab.T) {
	t.LoadDriver()
	s, p := t.Server(), t.Plugin()
	var last *lab.Volume
	for _, spec := range []lab.VolumeSpec{{Name: "xfs", FS: "xfs", Size: 320 * mib}, encryptedSpec("encrypted", false), {Name: "ext4", Size: 32 * mib}} {
		last = t.Volume(p, p, spec)
		t.Check(os.WriteFile(filepath.Join(last.Up("pod"), "closed"), []byte("cached"), 0o600), "writing without a sync")
		spec.Name, spec.Snapshot = "restored-"+last.Name, last.TakeSnapshot("of-"+last.Name)
		if shown := s.CLI("volume", "show", "of-"+last.Name, "-o", "json"); !strings.Contains(shown, `"flushed": true`) {
			t.Errorf("the snapshot is not flushed: %s", shown)
		}
		restored := t.Volume(p, p, spec)
		if got := lab.ReadText(filepath.Join(restored.Up("check"), "closed")); got != "cached" {
			t.Errorf("%s has %q in the file", restored.Name, got)
		}
		restored.Down()
	}

	p.Kill()
	if shown := s.CLI("snapshot", "create", last.Name, "unflushed", "-o", "json"); !strings.Contains(shown, "did not answer the request to flush") {
		t.Errorf("a snapshot without the plugin: %s", shown)
	}
	t.Write(filepath.Join(last.Target("pod"), "later"), "nothing is frozen")
	p.Start()
}

// postgresqlGroup: PostgreSQL has its data and its log on volumes with different primaries. A group
// snapshot under load, and that snapshot's backup, recover to an undamaged database.
func postgresqlGroup(t *lab.T) {
	t.LoadDriver()
	t.InstallPostgreSQL()
	servers := t.NewRacks()
	for _, s := range servers {
		s.Start()
	}
	s, p := servers[0], t.Plugin()
	pair := func(prefix string) (data, log *lab.Volume) {
		return t.Volume(p, p, lab.VolumeSpec{Name: prefix + "data", Size: 128 * mib}), t.Volume(p, p, lab.VolumeSpec{Name: prefix + "log", Size: 64 * mib})
	}
	data, log := pair("")
	for _, v := range []*lab.Volume{data, log} {
		v.Parameters = map[string]string{"replicas": "3"}
	}
	db := t.Database("original", data.Up("pod"))
	db.Init()
	db.UseLog(log.Up("pod"))
	s.CLI("volume", "move", data.Name, "--to", servers[0].Node())
	s.CLI("volume", "move", log.Name, "--to", servers[1].Node())
	db.Start()
	db.InitPgbench()
	db.Query("CHECKPOINT")

	var least, most lab.Commits
	bench := db.Pgbench()
	bench.During("a group snapshot", func() {
		_, least = bench.Record()
		s.CLI("snapshot", "group", "create", "group", data.Name, log.Name, "--timeout", "2m")
		most, _ = bench.Record()
	})
	db.Kill()
	bench.Wait()
	data.Down()
	log.Down()

	target := []string{"--target", filepath.Join(t.Dir, "backups")}
	var backups []struct{ ID string }
	made := s.CLI(append([]string{"backup", "create", "group", "--group", "--init", "-o", "json"}, target...)...)
	t.Check(json.Unmarshal([]byte(made), &backups), "the backups")
	s.CLI(append([]string{"backup", "restore", backups[0].ID, "--group", "--prefix", "backup-", "--replicas", "1"}, target...)...)
	s.CLI("snapshot", "group", "restore", "group", "--prefix", "snapshot-")
	for _, prefix := range []string{"snapshot-", "backup-"} {
		data, log := pair(prefix)
		db := t.Database(data.Name, data.Adopt(s).Up("check"))
		db.UseLog(log.Adopt(s).Up("check"))
		db.Recover()
		db.CheckPgbench(least, most)
		db.CheckAndStop()
		data.Down()
		log.Down()
	}
}

// postgresqlLiveRestore: PostgreSQL recovers from a backup under load, and passes its checks, while a slow
// live restore is unfinished. The backup lacks a chunk of another file, so that the restore cannot finish.
func postgresqlLiveRestore(t *lab.T) {
	t.LoadDriver()
	t.InstallPostgreSQL()
	backups, targets := filepath.Join(t.Dir, "backups"), filepath.Join(t.Dir, "targets.yaml")
	t.Check(os.WriteFile(targets, []byte("targets: {default: {url: "+backups+"}}\n"), 0o600), "the targets")
	s, p := t.Server("--backup-targets", targets, "--backup-rate", "1MiB/s"), t.Plugin()
	original := t.Volume(p, p, lab.VolumeSpec{Name: "original", Size: 192 * mib})
	mount := original.Up("pod")
	t.Sh("dd", "if=/dev/urandom", "of="+filepath.Join(mount, "other"), "bs=1M", "count=4", "conv=fsync")
	db := t.Database("original", mount)
	db.Init()
	db.Start()
	db.InitPgbench()
	db.Query("CHECKPOINT")
	var least, most lab.Commits
	bench := db.Pgbench()
	bench.During("a snapshot", func() {
		_, least = bench.Record()
		s.CLI("snapshot", "create", original.Name, "under-load", "--timeout", "2m")
		most, _ = bench.Record()
	})
	db.Kill()
	bench.Wait()
	original.Down()

	var made struct{ ID string }
	t.Check(json.Unmarshal([]byte(s.CLI("backup", "create", "under-load", "--init", "--target", backups, "-o", "json")), &made), "the backup")
	t.Check(os.Remove(strings.Fields(t.Sh("find", backups, "-type", "f", "-size", "+1023k"))[0]), "removing an incompressible chunk")
	s.CLI("backup", "restore", made.ID, "restored", "--live", "--replicas", "1", "--target", "default")
	restored := t.Volume(p, p, lab.VolumeSpec{Name: "restored", Size: 192 * mib})
	db = t.Database("restored", restored.Adopt(s).Up("check"))
	t.Logf("before the recovery: %s", s.CLI("volume", "show", "restored"))
	db.Recover()
	db.CheckPgbench(least, most)
	db.CheckAndStop()
	if list := s.CLI("volume", "list"); !strings.Contains(list, "(filling)") {
		t.Errorf("the restore has finished: %s", list)
	}
	restored.Down()
}
