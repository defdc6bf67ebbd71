package cluster_test

import (
	"encoding/json"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/view"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// repairLimit is the most that the repair of one chunk may upload: the chunk and an index.
const repairLimit = mib + 64<<10

var defaultVault = vault{"--target", "default"}

// provenSite is a cluster with the volume "db", whose target "default" is a directory.
type provenSite struct {
	*cluster.Server
	targets string // the file
	backups string // the directory
	content []byte // of db
}

// newProvenSite starts one server. The settings are those of its target, such as "scrub-interval: 8s".
func newProvenSite(t *testing.T, settings ...string) *provenSite {
	t.Helper()
	dir := tempDir(t)
	s := &provenSite{targets: filepath.Join(dir, "targets.yaml"), backups: filepath.Join(dir, "backups")}
	writeTarget(t, s.targets, s.backups, settings...)
	s.Server = rig.Start(t, rig.Spec{Servers: 1, Flags: []string{"--backup-targets", s.targets, "--default-replicas", "1", "--fault-injection"}}).Servers[0]
	s.importDB(t)
	return s
}

func writeTarget(t *testing.T, file, url string, settings ...string) {
	t.Helper()
	settings = append([]string{"url: " + url, "init: true", "min-age: 0"}, settings...)
	testkit.Check(t, os.WriteFile(file+".next", fmt.Appendf(nil, "targets: {default: {%s}}\n", strings.Join(settings, ", ")), 0o600))
	testkit.Check(t, os.Rename(file+".next", file))
}

func (s *provenSite) importDB(t *testing.T) {
	t.Helper()
	s.content = noise(1, 0, 6*mib)
	cli(t, s.Server, "volume", "import", "db", imageFile(t, s.content))
}

// backUpOften gives db a schedule of seconds, and waits for a backup.
func (s *provenSite) backUpOften(t *testing.T) {
	t.Helper()
	cli(t, s.Server, "volume", "set", "db", "--backup-schedule", "2s", "--backup-keep", "100")
	s.awaitBackup(t)
}

// backUpRarely gives db scheduled backups, and returns the last. The next is due in days, so any
// further backup replaces a lost one.
func (s *provenSite) backUpRarely(t *testing.T) (id string) {
	t.Helper()
	s.backUpOften(t)
	cli(t, s.Server, "volume", "set", "db", "--backup-schedule", "7d")
	testkit.Eventually(t, timeout, "no job of the first schedule runs", func() bool {
		var v struct{ Schedules view.Schedules }
		testkit.Check(t, json.Unmarshal([]byte(cli(t, s.Server, "volume", "show", "db", "-o", "json")), &v))
		b := v.Schedules.Backup
		if b.Last != nil {
			id = b.Last.BackupID
		}
		return id != "" && b.Running == nil && time.Until(b.DueAt) > time.Minute
	})
	return id
}

func (s *provenSite) restorability(t *testing.T) view.Restorability {
	t.Helper()
	var v struct{ Restorability view.Restorability }
	testkit.Check(t, json.Unmarshal([]byte(cli(t, s.Server, "volume", "show", "db", "-o", "json")), &v))
	return v.Restorability
}

// awaitBackup waits until db can be restored from a backup that is not listed, and returns its id.
func (s *provenSite) awaitBackup(t *testing.T, except ...string) (id string) {
	t.Helper()
	testkit.Succeeds(t, 2*timeout, func() error {
		r := s.restorability(t)
		if id = r.BackupID; r.State != view.Restorable || r.Problem != "" || slices.Contains(except, id) {
			return fmt.Errorf("db has no good backup other than %v: %+v", except, r)
		}
		return nil
	})
	return id
}

func (s *provenSite) list(t *testing.T) []savedBackup {
	t.Helper()
	return defaultVault.list(t, s.Server)
}

func (s *provenSite) ids(t *testing.T) (ids []string) {
	t.Helper()
	for _, b := range s.list(t) {
		ids = append(ids, b.ID)
	}
	return ids
}

// wantRestores restores a backup from the directory, without the servers.
func (s *provenSite) wantRestores(t *testing.T, id string) {
	t.Helper()
	file := filepath.Join(tempDir(t), "db.img")
	cli(t, s.Server, "backup", "restore", id, "--file", file, "--target", s.backups)
	sameBytes(t, "backup "+id, bytesOfFile(t, file), s.content)
}

// wantRepair checks that a backup restores, and has uploaded one chunk.
func (s *provenSite) wantRepair(t *testing.T, id string) {
	t.Helper()
	list := s.list(t)
	if i := slices.IndexFunc(list, func(b savedBackup) bool { return b.ID == id }); i < 0 || list[i].Uploaded < mib || list[i].Uploaded > repairLimit {
		t.Errorf("backup %s has not uploaded exactly one chunk: %+v", id, list)
	}
	s.wantRestores(t, id)
}

// wantWell waits for a healthy status, and checks what it says of db.
func (s *provenSite) wantWell(t *testing.T) {
	t.Helper()
	mentions(t, outputWith(t, s.Server, allIsWell, "status"), "1 of 1 volume can be restored; the oldest backup is ")
}

// backupCell returns the BACKUP column of `volume list`, which is the last.
func (s *provenSite) backupCell(t *testing.T) string {
	t.Helper()
	out := cli(t, s.Server, "volume", "list")
	for line := range strings.Lines(out) {
		if cells := strings.Fields(line); cells[0] == "db" {
			return cells[len(cells)-1]
		}
	}
	t.Fatalf("db is not listed: %s", out)
	return ""
}

// wantShown matches the output of `volume show`.
func (s *provenSite) wantShown(t *testing.T, pattern string) {
	t.Helper()
	if out := cli(t, s.Server, "volume", "show", "db"); !regexp.MustCompile(pattern).MatchString(out) {
		t.Errorf("no %q in:\n%s", pattern, out)
	}
}

// gauge returns db's series of a metric, or -1 if it is absent.
func (s *provenSite) gauge(t *testing.T, name string) float64 {
	t.Helper()
	_, text, err := s.Get(t.Context(), "/metrics")
	if testkit.Check(t, err); !strings.Contains(text, "\n"+name+"{") {
		return -1
	}
	return metric(t, s.Server, name, show(t, s.Server, "db").ID)
}

// flipByte changes one bit of a file, at a fraction of its length.
func flipByte(t *testing.T, path string, at float64) {
	t.Helper()
	data := bytesOfFile(t, path)
	data[int(float64(len(data))*at)] ^= 1
	testkit.Check(t, os.WriteFile(path, data, 0o600))
}

func (s *provenSite) flipChunk(t *testing.T) {
	t.Helper()
	flipByte(t, largestFile(t, s.backups), 0.5)
}

// filesBelow returns the relative paths of all files and directories.
func filesBelow(t *testing.T, dir string) (paths []string) {
	t.Helper()
	testkit.Check(t, fs.WalkDir(os.DirFS(dir), ".", func(path string, _ fs.DirEntry, err error) error {
		if path != "." {
			paths = append(paths, path)
		}
		return err
	}))
	return paths
}

// emptyDirectory removes a directory's content in one step, as a share that is swapped for a blank one.
func emptyDirectory(t *testing.T, dir string) {
	t.Helper()
	testkit.Check(t, os.Rename(dir, filepath.Join(tempDir(t), "lost")))
	testkit.Check(t, os.Mkdir(dir, 0o700))
}
