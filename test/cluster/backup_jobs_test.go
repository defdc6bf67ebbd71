package cluster_test

import (
	"encoding/json"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// jobStarts is in a server's log once for each job whose data it moves.
const jobStarts = "running a backup job"

// withTargets is a cluster that requires TLS and has the targets "offsite" and "mute".
type withTargets struct {
	*scheduled
	worker  *cluster.Server // the primary of "v", which neither leads nor gets the commands
	device  *client.Client
	content []byte
	first   savedBackup
}

func newWithTargets(t *testing.T) *withTargets {
	c := &withTargets{scheduled: &scheduled{dir: tempDir(t)}, content: make([]byte, 32*mib)}
	mute, err := net.Listen("tcp", "127.0.0.1:0") // the kernel accepts connections, and nothing answers
	testkit.Check(t, err)
	t.Cleanup(func() { _ = mute.Close() })
	for name, text := range map[string]string{
		"key": scheduledKey, "credentials": "[default]\naws_access_key_id = id\naws_secret_access_key = secret\n",
		"targets.yaml": fmt.Sprintf("targets:\n  offsite: {url: %s/backups, init: true, key-file: key}\n"+
			"  mute: {url: 's3://bucket/prefix', endpoint: 'http://%s', region: here, credentials-file: credentials}\n", c.dir, mute.Addr()),
	} {
		testkit.Check(t, os.WriteFile(filepath.Join(c.dir, name), []byte(text), 0o600))
	}
	c.racks = startWithVolume(t, "32MiB", rig.Spec{
		TLS:   true,
		Disks: rig.XFS(512 * mib),
		Flags: []string{"--backup-targets", filepath.Join(c.dir, "targets.yaml"), "--backup-rate", "4MiB/s", "--fault-injection"},
	})
	leader := slices.Index(c.Servers, c.leader(t))
	c.at, c.worker = c.Servers[(leader+1)%3], c.Servers[(leader+2)%3]
	c.service, c.device = api(t, c.at), c.Follow(t, c.uris)
	c.write(t, 0, 2*mib)
	cli(t, c.at, "volume", "move", "v", "--to", c.worker.Node)
	return c
}

func (c *withTargets) write(t *testing.T, off int64, n int) {
	t.Helper()
	copy(c.content[off:], noise(1, off, n))
	_, err := c.device.WriteAt(c.content[off:][:n], off)
	testkit.Check(t, err)
}

func offsite(args ...string) []string {
	return slices.Concat([]string{"backup"}, args, []string{"--target", "offsite"})
}

func TestBackupJobs(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newWithTargets(t)
	inOrder(t, []step{
		{"a backup by name runs on the primary", c.backsUpByName},
		{"roles limit the jobs", c.limitsRoles},
		{"a hung target affects no other", c.outlastsHungTarget},
		{"another server resumes the job of a killed one", c.outlastsKilledWorker},
		{"damage and deletion", c.verifiesAndDeletes},
	})
	for _, s := range c.Servers {
		if strings.Contains(s.Log(), scheduledKey) {
			t.Errorf("the log of %s has the key", s.Node)
		}
	}
}

func (c *withTargets) backsUpByName(t *testing.T) {
	out := cli(t, c.at, offsite("create", "v", "-o", "json")...)
	testkit.Check(t, json.Unmarshal([]byte(out), &c.first))
	mentions(t, out, `"location"`, filepath.Join(c.dir, "backups"))
	mentions(t, c.worker.Log(), jobStarts)
	mentions(t, c.at.Log(), `"rpc":"RunBackupJob"`)
	direct := cli(t, c.at, "backup", "list", "-o", "json", "--target", filepath.Join(c.dir, "backups"), "--key-file", filepath.Join(c.dir, "key"))
	if named := cli(t, c.at, offsite("list", "--volume", "v", "-o", "json")...); named != direct || !strings.Contains(named, c.first.ID) {
		t.Errorf("by name, the list is %s, not %s", named, direct)
	}
	if other := cli(t, c.at, offsite("list", "--volume", "other", "-o", "json")...); strings.TrimSpace(other) != "[]" {
		t.Errorf("another volume has the backups %s", other)
	}
	mentions(t, cli(t, c.at, offsite("upgrade")...), "has backup format 2")
	mentions(t, cli(t, c.at, offsite("verify", c.first.ID)...), "is intact")
	mentions(t, cliRefuses(t, c.at, 1, "backup", "create", "v", "--target", "ofsite"), `no backup target "ofsite"`, "./ofsite")
	mentions(t, cliRefuses(t, c.at, 2, offsite("restore", c.first.ID, "--file", filepath.Join(c.dir, "image"))...), "volume export")
}

func (c *withTargets) limitsRoles(t *testing.T) {
	reader := string(newCredentials(t, c.at, "read-only:a"))
	mentions(t, cli(t, c.at, offsite("list", "--credentials", reader)...), c.first.ID)
	mentions(t, cliRefuses(t, c.at, 1, offsite("delete", c.first.ID, "--credentials", reader)...), "the role admin")
}

func (c *withTargets) outlastsHungTarget(t *testing.T) {
	for i := range 5 {
		cli(t, c.at, "volume", "create", fmt.Sprint("stuck", i), "--size", "4MiB", "--backup-schedule", "1s", "--backup-target", "mute")
	}
	testkit.Eventually(t, timeout, "the status names the target", func() bool {
		return strings.Count(cli(t, c.at, "status", "--all"), `target "mute"`) >= 5
	})
	mentions(t, cliRefuses(t, c.at, 1, "backup", "list", "--target", "mute", "--timeout", "1s"), "--timeout has passed")
	jobs := strings.Count(c.worker.Log(), jobStarts)
	cli(t, c.at, "volume", "set", "v", "--backup-schedule", "2s", "--backup-target", "offsite")
	c.awaitBackups(t, 3)
	cli(t, c.at, "volume", "set", "v", "--backup-schedule", "none")
	if strings.Count(c.worker.Log(), jobStarts) < jobs+3 {
		t.Error("the scheduled backups did not run on the primary")
	}
	for line := range strings.Lines(cli(t, c.at, "events")) {
		if strings.Contains(line, "v-backup-") {
			t.Errorf("the history has a step of a scheduled backup: %s", line)
		}
	}
}

func (c *withTargets) outlastsKilledWorker(t *testing.T) {
	c.write(t, 8*mib, 16*mib)
	jobs := strings.Count(c.worker.Log(), jobStarts)
	ended := inBackground(t.Context(), c.at, offsite("create", "v"))
	testkit.Eventually(t, timeout, "the backup is under way", func() bool {
		return strings.Count(c.worker.Log(), jobStarts) > jobs && strings.Contains(cli(t, c.at, offsite("list")...), "unfinished")
	})
	c.worker.Kill()
	testkit.Check(t, <-ended)
	mentions(t, c.at.Log(), "trying another")
	var list []savedBackup
	testkit.Check(t, json.Unmarshal([]byte(cli(t, c.at, offsite("list", "-o", "json")...)), &list))
	ready(t, c.worker)

	mentions(t, cli(t, c.at, offsite("restore", list[len(list)-1].ID, "restored")...), "is ready")
	uris, err := c.at.Attach(t.Context(), "restored")
	testkit.Check(t, err)
	device, err := client.Follow(t.Context(), c.Targets(uris.Export()), client.Config{RetryTimeout: timeout})
	testkit.Check(t, err)
	defer device.Abort()
	got := make([]byte, len(c.content))
	_, err = device.ReadAt(got, 0)
	testkit.Check(t, err)
	sameBytes(t, "the restored volume", got, c.content)
}

func (c *withTargets) verifiesAndDeletes(t *testing.T) {
	chunks, err := filepath.Glob(filepath.Join(c.dir, "backups/data/*/*/*"))
	testkit.Check(t, err)
	for _, chunk := range chunks {
		if info, err := os.Stat(chunk); err == nil && info.Size() > mib/2 {
			testkit.Check(t, os.Truncate(chunk, 100))
		}
	}
	out, err := c.at.CLI(t.Context(), offsite("verify", c.first.ID, "-o", "json")...)
	mentions(t, fmt.Sprint(out, err), `"intact": false`, `"damaged": 2`, "exit status 1", `"corrupt"`)
	out, err = c.at.CLI(t.Context(), offsite("restore", c.first.ID, "partial", "--allow-incomplete")...)
	mentions(t, fmt.Sprint(out, err), "is incomplete", "2097152", "exit status 1")
	mentions(t, cliRefuses(t, c.at, 1, offsite("delete", c.first.ID)...), "min-age", filepath.Join(c.dir, "backups"))
	file := filepath.Join(c.dir, "targets.yaml")
	text := strings.Replace(string(testkit.Must(os.ReadFile(file))), "init: true", "init: true, min-age: 0", 1)
	testkit.Check(t, os.WriteFile(file, []byte(text), 0o600))
	mentions(t, cli(t, c.at, offsite("delete", c.first.ID)...), "is deleted")
	mentions(t, cliRefuses(t, c.at, 1, offsite("delete", c.first.ID)...), "not found")
}
