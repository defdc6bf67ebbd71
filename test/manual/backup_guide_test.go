package manual

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

const backupGuidePage = "docs/backups/start.md"

var backupID = regexp.MustCompile(`\b[0-9a-f]{8}-[0-9a-f]{16}\b`)

// backupGuide follows the page on backups, with its paths moved into dir.
type backupGuide struct {
	dir, page string
	backup    string // the id that stands for the page's
}

// follow runs the commands of a section in a directory, and compares their standard output with the
// page's. Only the status may need time to catch up.
func (g *backupGuide) follow(t *testing.T, title, dir string) {
	t.Helper()
	_, section, found := strings.Cut(g.page, "\n## "+title+"\n")
	section, _, _ = strings.Cut(section, "\n## ")
	blocks := slices.DeleteFunc(captures(codeBlock, section), func(block string) bool { return !strings.HasPrefix(block, "$ ") })
	if !found || len(blocks) == 0 {
		t.Fatalf("%s has no section %q with commands", backupGuidePage, title)
	}
	for _, s := range parseSteps(t, blocks) {
		command := backupID.ReplaceAllString(s.command, g.backup)
		check := func() error {
			out, err := try(dir, command+" 2>"+filepath.Join(g.dir, "notices"))
			if err != nil || !slices.Equal(stableWords(out), stableWords(s.output)) {
				notices, _ := os.ReadFile(filepath.Join(g.dir, "notices"))
				return fmt.Errorf("$ %s (%v)\n%s%s\n%s shows:\n%s", command, err, notices, out, backupGuidePage, s.output)
			}
			if id := backupID.FindString(out); id != "" {
				g.backup = id
			}
			return nil
		}
		if strings.HasPrefix(command, "gabion status") {
			testkit.Succeeds(t, 30*time.Second, check)
		} else {
			testkit.Check(t, check())
		}
	}
}

// startCluster starts three servers with the page's flag, and points the CLI to them.
func (g *backupGuide) startCluster(t *testing.T) *rig.Cluster {
	t.Helper()
	at := slices.IndexFunc(spans(g.page), func(span string) bool { return strings.HasPrefix(span, "--backup-targets ") })
	if at < 0 {
		t.Fatalf("%s does not give the servers their targets", backupGuidePage)
	}
	c := rig.Start(t, rig.Spec{Binary: testkit.Must(binary()), TLS: true, Flags: strings.Fields(spans(g.page)[at])})
	t.Setenv("GABION_SERVER", c.Servers[0].MetadataAddress())
	t.Setenv("XDG_CONFIG_HOME", t.TempDir())
	return c
}

func TestBackupGuide(t *testing.T) {
	installGabion(t)
	t.Setenv("GABION_BACKUP_TARGET", "")
	dir, outside := t.TempDir(), t.TempDir()
	g := backupGuide{dir: dir, page: strings.NewReplacer(
		"/etc/gabion-backups", dir+"/etc", "/mnt/backups", dir+"/share", "chown -R gabion", fmt.Sprint("chown -R ", os.Getuid()),
	).Replace(read(t, backupGuidePage))}
	hasTheData := func(volume string) {
		run(t, dir, "gabion volume export "+volume+" out.img; cmp -n 8M db.img out.img; rm out.img")
	}

	setUp := captures(codeBlock, g.page)[0]
	run(t, dir, "mkdir share\n"+setUp+"cp backup.key targets.yaml "+outside)
	run(t, dir, setUp+"cmp backup.key "+outside+"/backup.key") // repeating the commands must keep the key
	lost := g.startCluster(t)
	writeNoise(t, filepath.Join(dir, "db.img"), 8<<20, 1)
	run(t, dir, "gabion volume import db db.img --size 1GiB")
	g.follow(t, "Define a target", dir)
	// The policy's first backup would change the outputs.
	if left := time.Until(time.Now().Truncate(24 * time.Hour).Add(24 * time.Hour)); left < 2*time.Minute {
		time.Sleep(left + time.Second)
	}
	g.follow(t, "Set a policy", dir)
	g.follow(t, "Read the status", dir)
	g.follow(t, "Rehearse a restore", outside)
	hasTheData("rehearsal")

	for _, s := range lost.Servers {
		s.Kill()
	}
	run(t, dir, "rm -r etc; cp -r "+outside+" etc")
	g.backup = ""
	g.startCluster(t)
	g.follow(t, "Restore after losing the cluster", dir)
	hasTheData("db")
	g.follow(t, "Set a policy", dir)
	g.follow(t, "Read the status", dir)
}
