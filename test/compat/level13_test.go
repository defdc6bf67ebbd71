package compat

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// scheduledVolume names the only volume that gets new backups in serverTarget during an upgrade.
const scheduledVolume = "scheduled"

// schedule is a volume that the servers back up every minute during a rolling upgrade.
type schedule struct {
	*populated
	volume  *volume
	checked time.Time
}

func (p *populated) startSchedule(t *testing.T) *schedule {
	v := p.create(t, scheduledVolume, "--backup-schedule", "1m", "--backup-target", serverTarget)
	v.write(t, p.servers[0], p.random, groupSize)
	return &schedule{p, v, time.Now()}
}

// requireBackup waits for a backup that began after the last call, and returns its id.
func (s *schedule) requireBackup(t *testing.T) (id string) {
	t.Helper()
	testkit.Succeeds(t, 2*timeout, func() error {
		state := s.volume.state(t).GetVolume().GetSchedules().GetBackup()
		if id = state.GetLast().GetBackupId(); state.GetLast().GetStartedAt() < s.checked.UnixNano() {
			return fmt.Errorf("no scheduled backup has succeeded since %v: %v", s.checked, state)
		}
		return nil
	})
	s.checked = time.Now()
	return id
}

func (s *schedule) knownRepository(t *testing.T) string {
	known, err := s.api.RecordRepository(bounded(t), &metapb.RecordRepositoryRequest{Target: serverTarget})
	if !errors.Is(err, block.ErrUnsupported) { // a released server answered
		testkit.Check(t, err)
	}
	return known.GetRepositoryId()
}

// checkMixed requires that backups continue, and that the cluster stores nothing of level 13.
func (s *schedule) checkMixed(t *testing.T) {
	t.Helper()
	if s.requireBackup(t); s.knownRepository(t) != "" {
		t.Error("a cluster with a released server has recorded a repository")
	}
}

// checkUpgraded requires that the cluster records the release's repository without an operator, and
// continues to use it.
func (s *schedule) checkUpgraded(t *testing.T) {
	s.checked = time.Now()
	testkit.Eventually(t, timeout, "the repository is recorded", func() bool { return s.knownRepository(t) != "" })
	id := s.requireBackup(t)
	testkit.Succeeds(t, timeout, func() error {
		if r := s.volume.state(t).GetRestorability(); r.GetState() != metapb.Restorability_RESTORABLE || r.GetProblem() != "" {
			return fmt.Errorf("the volume's backups are %v", r)
		}
		return nil
	})
	s.releasedCLI(t, "volume", "set", s.volume.name, "--backup-schedule", "366d")
	s.requireRestore(t, s.volume, id, serverTarget)
}

// requireRestore restores a backup with the released CLI, and compares it with a volume.
func (c *testCluster) requireRestore(t *testing.T, v *volume, id, target string) {
	t.Helper()
	file := filepath.Join(tempDir(t), "restored")
	if target == serverTarget {
		c.releasedCLI(t, "backup", "restore", id, v.name+"-restored", "--target", target)
		c.releasedCLI(t, "volume", "export", v.name+"-restored", file)
	} else {
		c.releasedCLI(t, "backup", "restore", id, "--file", file, "--target", target)
	}
	testkit.Check(t, v.log.Verify(bytes.NewReader(testkit.Must(os.ReadFile(file))), volumeSize))
}

// checkNewRecords gives the released CLI a repository with scrub records, and a suspect record that
// lists the damage.
func (p *populated) checkNewRecords(t *testing.T) {
	v, dir := p.create(t, "healed"), tempDir(t)
	v.overwrite(t, p.servers[0], 0, 2*chunkSize)
	create := []string{"backup", "create", v.name, "--target", dir, "-o", "json"}
	damaged := parseBackup(t, p.run(t, create...)).ID
	p.run(t, "backup", "verify", damaged, "--target", dir)
	object := largestFile(t, dir, "")
	data := testkit.Must(os.ReadFile(object))
	data[len(data)/2] ^= 1
	testkit.Check(t, os.WriteFile(object, data, 0o600))
	p.refused(t, current, "checksum", "backup", "verify", damaged, "--target", dir)
	healed := parseBackup(t, p.run(t, create...)).ID
	largestFile(t, dir, ".scrub")
	largestFile(t, dir, ".suspect")

	if list := p.releasedCLI(t, "backup", "list", "--target", dir); !strings.Contains(list, damaged) || !strings.Contains(list, healed) || !strings.Contains(list, "suspect") {
		t.Errorf("the release lists\n%s\nwant %s as suspect, and %s", list, damaged, healed)
	}
	p.requireRestore(t, v, healed, dir)
	v.overwrite(t, p.servers[0], 0, blockSize)
	added := parseBackup(t, p.releasedCLI(t, create...))
	if added.Base != healed {
		t.Errorf("the release's backup %+v does not build on %s", added, healed)
	}
	p.requireRestore(t, v, added.ID, dir)
	p.run(t, "backup", "verify", added.ID, "--target", dir)
}

// largestFile fails unless a file with the suffix has content.
func largestFile(t *testing.T, dir, suffix string) (largest string) {
	t.Helper()
	var size int64
	testkit.Check(t, filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err == nil && entry.Type().IsRegular() && strings.HasSuffix(path, suffix) {
			if info := testkit.Must(entry.Info()); info.Size() > size {
				largest, size = path, info.Size()
			}
		}
		return err
	}))
	if largest == "" {
		t.Fatalf("%s has no file *%s with content", dir, suffix)
	}
	return largest
}
