package manual

import (
	"cmp"
	"context"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// example is a code block of the manual.
type example struct {
	page, start string // the page under docs, and the first words of the block
	before      string // commands that bring about what the page takes for granted
	after       string // commands that check the result
}

const deleteRestored = "gabion volume delete restored-db; gabion volume delete restored-db-log"

// walkthrough lists the examples that run on loopback. Each continues where the last one ended.
var walkthrough = []example{
	{page: "use/volumes", start: "gabion volume create db"},
	{page: "use/volumes", start: "gabion volume create db --size 100GiB", after: "gabion volume delete db"},
	{page: "use/attach", start: "nbdinfo", before: "gabion volume create db --size 16MiB; head -c 1M /dev/urandom >x.raw"},
	{page: "use/volumes", start: "gabion volume set db"},
	{page: "use/snapshots", start: "gabion snapshot create db", before: "gabion detach db", after: "gabion volume delete db2"},
	{page: "use/snapshots", start: "gabion detach db", before: "gabion snapshot create db before-upgrade; gabion attach db"},
	{page: "use/snapshots", start: "gabion snapshot group create", before: "gabion volume create db-log --size 16MiB", after: deleteRestored},

	{page: "backups", start: "gabion snapshot group create", before: "export GABION_BACKUP_TARGET=$PWD/backups", after: deleteRestored},
	{page: "backups/images", start: "gabion volume import", before: "gabion volume export db db.img; gabion volume delete db", after: "rm db.img"},
	{page: "backups/images", start: "gabion volume export", after: "cmp -n 1M x.raw db.img"},
	{page: "backups/schedules", start: "gabion volume set db"},
	{page: "backups/schedules", start: "gabion volume set db --snapshot-schedule 1h --schedule-group"},
	{page: "backups/schedules", start: "gabion volume set db --backup-keep-daily"},
	{page: "backups/policies", start: "gabion backup policy set"},
	{page: "operate/integrity", start: "gabion volume create scratch"},
	{page: "use/attach", start: "gabion volume create vm-disk"},
	{page: "operate/monitoring", start: "gabion volume list"},
	{page: "recovery", start: "gabion metadata backup"},
	{page: "operate/disks", start: "gabion disk add"},
	{page: "operate/disks", start: "gabion disk drain n1", after: "test ! -e disks/1/gabion.json"},
}

// script returns the example's commands, with the manual's paths moved into dir.
func (e example) script(t *testing.T, dir string) string {
	t.Helper()
	blocks := captures(codeBlock, read(t, "docs/"+e.page+".md"))
	at := slices.IndexFunc(blocks, func(block string) bool { return strings.HasPrefix(block, e.start) })
	if at < 0 {
		t.Fatalf("docs/%s.md has no code block that starts with %q", e.page, e.start)
	}
	// The test runs as root, and Gabion formats blank devices.
	if strings.Contains(strings.ReplaceAll(blocks[at], "/dev/urandom", ""), "/dev/") {
		t.Fatalf("docs/%s.md: the example that starts with %q names a device of this machine", e.page, e.start)
	}
	return e.before + "\n" + strings.NewReplacer(
		"/disks/", dir+"/disks/",
		"/backup/", dir+"/",
		" ID", ` "$(gabion backup list | awk 'NR == 2 { print $1 }')"`,
	).Replace(blocks[at]) + e.after
}

// mountDisk mounts a new XFS at disks/NAME in dir.
func mountDisk(t *testing.T, dir, name string) string {
	t.Helper()
	point := filepath.Join(dir, "disks", name)
	testkit.Check(t, os.MkdirAll(filepath.Dir(point), 0o700))
	if err := loopdisk.Mount(point+".img", point, "xfs", 1<<30); err != nil {
		testkit.Unavailable(t, "this test needs an XFS on a loop device, which needs root: "+err.Error())
	}
	t.Cleanup(func() { loopdisk.Unmount(point) })
	return point
}

// startCluster starts three servers with TLS, and points the CLI to them. The disk of n1 is disks/1
// in dir, and disks/2 is a spare.
func startCluster(t *testing.T, dir string) {
	t.Helper()
	mountDisk(t, dir, "2")
	spec := rig.Spec{Dir: dir, TLS: true, Flags: []string{"--disk-type", "nvme"}}
	spec.Binary, _ = binary() // installPrograms has checked it
	for _, disk := range []string{"1", "n2", "n3"} {
		spec.Overrides = append(spec.Overrides, cluster.Options{Disks: []string{mountDisk(t, dir, disk)}})
	}
	t.Setenv("GABION_SERVER", rig.Start(t, spec).Servers[0].MetadataAddress())
	t.Setenv("XDG_CONFIG_HOME", filepath.Join(dir, "config"))
}

func TestExamples(t *testing.T) {
	installPrograms(t)
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	dir := t.TempDir()
	startCluster(t, dir)
	for _, e := range walkthrough {
		cmd := shell(ctx, "set -ex\n"+e.script(t, dir))
		keyboard, terminal := testkit.Terminal(t, 80, 24)
		testkit.Must(keyboard.WriteString("db\n")) // the answer if a command asks for confirmation
		cmd.Dir, cmd.Stdin = dir, terminal
		cmd.Stdout, cmd.Stderr = terminal, terminal
		testkit.Check(t, cmp.Or(cmd.Start(), terminal.Close()))
		out, _ := io.ReadAll(keyboard) // ends with EIO when the example does
		if err := cmd.Wait(); err != nil {
			t.Fatalf("docs/%s.md: %v\n%s", e.page, err, out)
		}
	}
}
