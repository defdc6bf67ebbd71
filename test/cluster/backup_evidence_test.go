package cluster_test

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/view"
)

// The status line, `volume list`, `volume show` and the metrics follow the evidence.
func TestStatusCountsRestorableVolumes(t *testing.T) {
	t.Parallel() // it mostly waits for surveys
	s := newProvenSite(t)
	mentions(t, outputWith(t, s.Server, "It has no backup schedule", "status"), "0 of 1 volume can be restored")
	if cell := s.backupCell(t); cell != "-" {
		t.Errorf("without a backup or a schedule, the column is %q", cell)
	}
	cli(t, s.Server, "volume", "set", "db", "--backup-schedule", "0 0 1 1 *")
	mentions(t, outputWith(t, s.Server, "0 of 1 volume can be restored; 1 awaits a first backup", "status"), allIsWell)
	if cell, restorable := s.backupCell(t), s.gauge(t, "gabion_volume_restorable"); cell != "never" || restorable != -1 {
		t.Errorf("before the first backup, the column is %q and the metric is %v", cell, restorable)
	}
	outputWith(t, s.Server, "next due", "volume", "show", "db") // the leader plans the job in its next round
	s.wantShown(t, `next due \d+-01-01 .*\nrestorable +not before its first backup`)

	began := float64(time.Now().Unix())
	id := defaultVault.create(t, s.Server, "db").ID
	s.wantWell(t)
	mentions(t, cli(t, s.Server, "status", "-o", "json"), `"restorable": 1`, `"oldest_taken_at"`)
	mentions(t, cli(t, s.Server, "volume", "show", "db"), "from backup "+id+" in target default", "not yet verified")
	if _, err := time.ParseDuration(s.backupCell(t)); err != nil {
		t.Errorf("the column has no age: %v", err)
	}
	restorable, taken := s.gauge(t, "gabion_volume_restorable"), s.gauge(t, "gabion_volume_last_backup_timestamp_seconds")
	if verified := s.gauge(t, "gabion_volume_backup_verified_timestamp_seconds"); restorable != 1 || taken < began || verified != -1 {
		t.Errorf("after a backup at %v, the metrics are: restorable %v, taken %v, verified %v", began, restorable, taken, verified)
	}

	cli(t, s.Server, "backup", "verify", id)
	testkit.Eventually(t, timeout, "the metric shows the verification", func() bool {
		return s.gauge(t, "gabion_volume_backup_verified_timestamp_seconds") >= taken
	})
	s.wantShown(t, `seen \w+ ago, verified \w+ ago`)
}

// Frequent backups scrub what they inherit. Between rare ones, the leader does.
func TestFlippedByteHeals(t *testing.T) {
	t.Parallel()
	const interval = 6 * time.Second
	for _, schedule := range []string{"frequent", "rare"} {
		t.Run(schedule, func(t *testing.T) {
			t.Parallel()
			s := newProvenSite(t, fmt.Sprint("scrub-interval: ", interval))
			if s.backUpOften(t); schedule == "rare" {
				s.backUpRarely(t)
			}
			before := s.ids(t)
			s.flipChunk(t)
			var repair string
			took := testkit.Eventually(t, timeout, "a backup stores the chunk again", func() bool {
				for _, b := range s.list(t) {
					if b.State == "finished" && b.Uploaded >= mib && !slices.Contains(before, b.ID) {
						repair = b.ID
					}
				}
				return repair != ""
			})
			// The rest is for a survey, a snapshot and a backup on a busy machine.
			if t.Log("the repair took", took); took > interval+20*time.Second {
				t.Errorf("the repair took %v, but the scrub-interval is %v", took, interval)
			}
			s.wantRepair(t, repair)
			s.wantRestores(t, s.backUpRarely(t)) // on a busy machine, frequent backups are overdue
			s.wantWell(t)
			for _, b := range s.list(t) {
				if slices.Contains(before, b.ID) && b.State == "finished" && !b.Suspect {
					t.Errorf("backup %s uses the damaged chunk, but is not suspect", b.ID)
				}
			}
		})
	}
}

// Whatever finds damage, the next status does not offer the damaged backup.
func TestFoundDamageHeals(t *testing.T) {
	t.Parallel()
	for name, find := range map[string]func(*testing.T, *provenSite, string){
		"verify": func(t *testing.T, s *provenSite, id string) {
			mentions(t, cliRefuses(t, s.Server, 1, "backup", "verify", id), "corrupt")
		},
		"restore": func(t *testing.T, s *provenSite, id string) {
			mentions(t, cliRefuses(t, s.Server, 1, "backup", "restore", id, "copy"), "corrupt")
		},
		"standby": func(t *testing.T, s *provenSite, _ string) {
			cli(t, s.Server, "standby", "create", "copy", "--source", "db", "--target", "default", "--interval", "1s", "--backup-policy", "none")
			awaitStandby(t, s.Server, "copy", "meets the damage", func(v shownStandby) bool { return v.Standby.Failure != "" || v.Standby.Backup != "" })
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newProvenSite(t)
			damaged := s.backUpRarely(t)
			before := s.ids(t)
			s.flipChunk(t)
			find(t, s, damaged)
			status := cli(t, s.Server, "status")
			if r := s.restorability(t); slices.Contains(before, r.BackupID) || strings.Contains(status, allIsWell) && r.State != view.Restorable {
				t.Errorf("after the damage was found, db is %+v, and the status is:\n%s", r, status)
			}
			repair := s.awaitBackup(t, before...)
			s.wantRepair(t, repair)
			if lost := eventsOf(t, s.Server, "BackupLost"); len(lost) != 1 || !strings.Contains(lost[0].Message, damaged) {
				t.Errorf("want one event about %s, got %+v", damaged, lost)
			}
			if name == "standby" {
				awaitStandby(t, s.Server, "copy", "applies the new backup", func(v shownStandby) bool { return v.Standby.Backup == repair })
				cli(t, s.Server, "standby", "promote", "copy")
				sameBytes(t, "the standby", bytesOf(t, s.Server, "copy"), s.content)
			}
		})
	}
}

// Without a schedule, the cluster makes no backup of its own accord.
func TestDamagedManualBackupIsReported(t *testing.T) {
	t.Parallel()
	s := newProvenSite(t)
	damaged := defaultVault.create(t, s.Server, "db").ID
	mentions(t, cli(t, s.Server, "status"), allIsWell)
	s.flipChunk(t)
	cliRefuses(t, s.Server, 1, "backup", "verify", damaged)
	status := cli(t, s.Server, "status")
	if cell := s.backupCell(t); strings.Contains(status, allIsWell) || cell != "lost" {
		t.Fatalf("after a failed verification, the column is %q, and the status is:\n%s", cell, status)
	}
	mentions(t, status, "0 of 1 volume can be restored", damaged)
	mentions(t, cli(t, s.Server, "volume", "show", "db"), damaged, "missing or damaged")
	s.wantShown(t, "restorable +no\n")
	if restorable, taken := s.gauge(t, "gabion_volume_restorable"), s.gauge(t, "gabion_volume_last_backup_timestamp_seconds"); restorable != 0 || taken != 0 {
		t.Errorf("the metrics are: restorable %v, taken %v", restorable, taken)
	}
	asAdvised(t, s.Server, status, "backup create")
	mentions(t, cli(t, s.Server, "status"), allIsWell)
	s.wantRepair(t, s.awaitBackup(t, damaged))
}

// Nothing asks about the loss: the leader's listings find it.
func TestMissingObjectsHeal(t *testing.T) {
	t.Parallel()
	for name, lose := range map[string]func(backups string) string{
		"chunk":   func(backups string) string { return largestFile(t, backups) },
		"records": func(backups string) string { return filepath.Join(backups, "backups") },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newProvenSite(t, "scrub-interval: 20s") // listings follow each other by a quarter of it
			lost := s.backUpRarely(t)
			before := s.ids(t)
			testkit.Check(t, os.RemoveAll(lose(s.backups)))
			repair := s.awaitBackup(t, before...)
			if s.wantRestores(t, repair); name == "chunk" {
				s.wantRepair(t, repair)
			}
			if events := eventsOf(t, s.Server, "BackupLost"); len(events) != 1 || !strings.Contains(events[0].Message, lost) {
				t.Errorf("want one event about %s, got %+v", lost, events)
			}
			s.wantWell(t)
		})
	}
}

// The intact copy repairs a manifest or the configuration, so no backup is lost.
func TestDecayedRecordsAreRepaired(t *testing.T) {
	t.Parallel()
	key := filepath.Join(tempDir(t), "key")
	testkit.Check(t, os.WriteFile(key, []byte(scheduledKey), 0o600))
	for name, settings := range map[string][]string{"plain": nil, "encrypted": {"key-file: " + key}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newProvenSite(t, settings...)
			id := s.backUpRarely(t)
			for _, file := range []string{"backups/" + strings.Replace(id, "-", "/", 1) + ".manifest", "gabion-backup.json"} {
				path := filepath.Join(s.backups, file)
				intact := bytesOfFile(t, path)
				for _, at := range []float64{0, 0.3, 0.5, 0.8, -1} {
					if at < 0 {
						testkit.Check(t, os.Remove(path))
					} else {
						flipByte(t, path, at)
					}
					mentions(t, cli(t, s.Server, "backup", "verify", id), "is intact")
					// The repair encrypts a manifest with a new nonce, so only its length stays the same.
					if got := bytesOfFile(t, path); len(got) != len(intact) || strings.HasSuffix(file, ".json") && !bytes.Equal(got, intact) {
						t.Fatalf("after damage at %v, %s is %q, want %q", at, file, got, intact)
					}
				}
			}
			s.wantWell(t)
			if lost := eventsOf(t, s.Server, "BackupLost", "RepositoryReplaced"); len(lost) > 0 || s.restorability(t).BackupID != id {
				t.Errorf("the cluster has given up backup %s: %+v", id, lost)
			}
			cli(t, s.Server, "backup", "restore", id, "copy")
			sameBytes(t, "the restored volume", bytesOf(t, s.Server, "copy"), s.content)
		})
	}
}

// The schedule need not have run yet.
func TestScheduleReplacesALostManualBackup(t *testing.T) {
	t.Parallel()
	s := newProvenSite(t)
	cli(t, s.Server, "backup", "policy", "set", "--schedule", "@yearly")
	damaged := defaultVault.create(t, s.Server, "db").ID
	s.flipChunk(t)
	cliRefuses(t, s.Server, 1, "backup", "verify", damaged)
	s.wantRepair(t, s.awaitBackup(t, damaged))
	s.wantWell(t)
}
