package cluster_test

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/cluster"
)

const sceneSize = 4 * mib

// scene is a server with the volume "db". Its snapshot "monday", its group snapshot "friday", the backup
// $ID of that group in the servers' target, and the file $DIR/image all have the content first.
type scene struct {
	*cluster.Server
	dir, id string
	first   []byte
}

func newScene(t *testing.T) *scene {
	c := &scene{dir: tempDir(t)}
	targets := filepath.Join(c.dir, "targets.yaml")
	testkit.Check(t, os.WriteFile(targets, fmt.Appendf(nil, "targets: {default: {url: %s/backups, init: true, min-age: 0}}\n", c.dir), 0o600))
	c.Server = start(t, "--extent-size", "4MiB", "--default-replicas", "1", "--backup-targets", targets)
	c.run(t, "volume create db --size 4MiB")
	c.first = c.write(t, "db", 1, sceneSize)
	c.run(t, "snapshot create db monday; snapshot group create friday db")
	c.id = strings.Fields(c.run(t, "backup create friday --group"))[1]
	testkit.Check(t, os.WriteFile(filepath.Join(c.dir, "image"), c.first, 0o600))
	return c
}

func (c *scene) args(line string) []string {
	return strings.Fields(strings.NewReplacer("$ID", c.id, "$DIR", c.dir, "$NODE", c.Node, "$DISK", c.Node+":"+c.Disks[0]).Replace(line))
}

// run runs command lines, which semicolons separate, and returns the output of the last.
func (c *scene) run(t *testing.T, lines string) (out string) {
	t.Helper()
	for line := range strings.SplitSeq(lines, ";") {
		if line != "" {
			out = cli(t, c.Server, c.args(line)...)
		}
	}
	return out
}

// write changes the last bytes of a volume, and returns its content.
func (c *scene) write(t *testing.T, name string, seed uint64, length int) []byte {
	t.Helper()
	useVolume(t, c.Server, name, func(d *client.Client) {
		testkit.Check(t, d.WriteDurable(noise(seed, 0, length), int64(sceneSize-length)))
	})
	return c.read(t, name)
}

// read returns the content of a volume, a snapshot, a file, or the newest "backup".
func (c *scene) read(t *testing.T, name string) []byte {
	t.Helper()
	if name == "backup" {
		backups := vault{"--target", "default"}.list(t, c.Server)
		name = "$DIR/restored"
		c.run(t, "backup restore "+backups[len(backups)-1].ID+" --target $DIR/backups --force --file "+name)
	}
	if strings.HasPrefix(name, "$DIR") {
		return bytesOfFile(t, c.args(name)[0])
	}
	return bytesOf(t, c.Server, name, "--read-only")[:sceneSize]
}

func (c *scene) awaitStandby(t *testing.T) {
	t.Helper()
	awaitStandby(t, c.Server, "new", "applies the backup", func(v shownStandby) bool { return v.Standby.Backup == c.id })
}

// outcome is what a command does when it is repeated after a write.
type outcome int

const (
	refuses outcome = iota // it fails with "exists" and a date
	renews                 // it does its work again
	keeps                  // it names no content, so it leaves the volume as it is, whatever its exit code
)

// repetition is a command line, and the volume that is written before the line is repeated.
type repetition struct {
	line    string
	written string
	second  outcome
	result  string // what must have the content of db, or else the scene's first content; "": written
	before  string
}

var repetitions = []repetition{
	{line: "snapshot create db new", written: "db", result: "new"},
	{line: "snapshot group create new db", written: "db", result: "new-db"},
	{line: "volume create new --from db", written: "db", result: "new"},
	{line: "backup create db", written: "db", result: "backup", second: renews},
	{line: "backup create db --target $DIR/backups", written: "db", result: "backup", second: renews},
	{line: "volume export db $DIR/new --force", written: "db", result: "$DIR/new", second: renews},

	{line: "volume create new --from db", written: "new"},
	{line: "volume create new --from monday --size 8MiB", written: "new"},
	{line: "snapshot group restore friday --prefix new-", written: "new-db"},
	{line: "backup restore $ID new", written: "new"},
	{line: "backup restore $ID new --target $DIR/backups", written: "new"},
	{line: "backup restore $ID --group --prefix new-", written: "new-db"},
	{line: "volume import new $DIR/image", written: "new"},
	{line: "backup restore $ID db --in-place", written: "db", second: renews},
	{line: "backup restore $ID db --in-place --discard --target $DIR/backups", written: "db", second: renews},
	{line: "snapshot revert db monday --yes db", written: "db", second: renews},

	{line: "standby create new --source db --target default", written: "db", second: keeps},
	{line: "standby promote new", written: "new", second: keeps, before: "standby create new --source db --target default"},
	{line: "volume undelete db", written: "db", second: keeps, before: "volume delete db"},
	{line: "volume create db --size 4MiB", written: "db", second: keeps},
	{line: "volume assign db shop/orders --force", written: "db", second: keeps},
	{line: "volume resize db --size 8MiB", written: "db", second: keeps},
	{line: "volume set db --iops 100000", written: "db", second: keeps},
	{line: "volume move db --to $NODE", written: "db", second: keeps},
	{line: "volume scrub db", written: "db", second: keeps},
	{line: "attach db", written: "db", second: keeps},
	{line: "detach db", written: "db", second: keeps},
}

// A command that succeeds has the data as it was during that call.
func TestRepeatedCommands(t *testing.T) {
	t.Parallel()
	for _, r := range repetitions {
		t.Run(strings.ReplaceAll(r.line, "/", " ")+" after writing "+r.written, func(t *testing.T) {
			t.Parallel()
			took := r.twice(t)
			for random, n := seeded(t), 0; n < scaled(1, 20) && r.second != keeps; n++ {
				r.afterKill(t, time.Duration(random.Int64N(int64(took))))
			}
		})
	}
}

// twice returns how long the first call took.
func (r repetition) twice(t *testing.T) time.Duration {
	c := newScene(t)
	if c.run(t, r.before); strings.HasPrefix(r.before, "standby") {
		c.awaitStandby(t)
	}
	began := time.Now()
	c.run(t, r.line)
	took := time.Since(began)
	if r.second != keeps {
		c.run(t, r.line) // nothing has changed
	}
	_, _ = c.CLI(t.Context(), "detach", r.written) // most lines have not attached it
	latest := c.write(t, r.written, 2, 4096)
	if err := r.repeat(t, c, latest); r.second != keeps && (err != nil) != (r.second == refuses) {
		t.Errorf("the repetition ended with: %v", err)
	}
	for _, name := range []string{"db", r.written} {
		if left := snapshotNames(t, c.Server, name); slices.ContainsFunc(left, isTemporary) {
			t.Errorf("%s has the snapshots %v", name, left)
		}
	}
	return took
}

func isTemporary(snapshot string) bool {
	return strings.HasPrefix(snapshot, "compare-") || strings.HasPrefix(snapshot, "export-")
}

func (r repetition) afterKill(t *testing.T, runFor time.Duration) {
	c := newScene(t)
	ctx, cancel := context.WithTimeout(t.Context(), runFor)
	defer cancel()
	_, killed := c.CLI(ctx, c.args(r.line)...)
	t.Logf("after %v: %v", runFor, killed)
	var latest []byte
	if _, unusable := c.Attach(t.Context(), r.written); unusable == nil {
		latest = c.write(t, r.written, 2, 4096)
	}
	if err := r.repeat(t, c, latest); err != nil && (latest == nil || r.second == renews) {
		t.Errorf("the repetition ended with: %v", err)
	}
}

// repeat runs the line again, and checks what it has left. latest is the content of the written volume,
// or nil if that could not be written.
func (r repetition) repeat(t *testing.T, c *scene, latest []byte) error {
	_, err := c.CLI(t.Context(), c.args(r.line)...)
	if strings.HasPrefix(r.line, "attach") {
		c.run(t, "detach db")
	}
	switch {
	case r.second == keeps:
		sameBytes(t, r.written, c.read(t, r.written), latest)
	case err != nil:
		mentions(t, err.Error(), "exists", "was created at "+time.Now().Format("2006"), "differs")
		sameBytes(t, r.written, c.read(t, r.written), latest)
	case r.result != "":
		sameBytes(t, r.result, c.read(t, r.result), latest)
	default:
		sameBytes(t, r.written, c.read(t, r.written), c.first)
	}
	return err
}

// The first call gives up when the primary has chosen the moment, but has not finished the snapshot.
func TestRepetitionOfAPendingSnapshot(t *testing.T) {
	t.Parallel()
	s, command := start(t, "--fault-injection"), []string{"snapshot", "create", "db", "monday"}
	const hold = `{"point":"primary.finish-cut","hold":true}`
	cli(t, s, "volume", "create", "db", "--size", "1MiB", "--replicas", "1")
	useVolume(t, s, "db", func(d *client.Client) {
		testkit.Check(t, d.WriteDurable(page('1'), 0))
		arm(t, s, hold)
		killWhen(t, s, command, func() bool { return hits(t, s) > 0 })
		testkit.Check(t, d.WriteDurable(page('2'), 0))
		arm(t, s, `{"point":"metadata.create","delay":"1ms"}`)
		second := inBackground(t.Context(), s, command)
		testkit.Eventually(t, timeout, "the repetition joins", func() bool { return hits(t, s) > 1 })
		disarm(t, s)
		mentions(t, fmt.Sprint(<-second), "exists", "differs")
	})

	// A comparison that times out deletes its snapshot.
	arm(t, s, hold)
	mentions(t, cliRefuses(t, s, 1, append(command, "--timeout", "2s")...), "cannot be compared")
	disarm(t, s)
	if names := snapshotNames(t, s, "db"); !slices.Equal(names, []string{"monday"}) {
		t.Errorf("the snapshots are %v", names)
	}
}

// withoutData lists the commands that neither create, change nor give up the content of a volume or
// a backup.
const withoutData = `attachd, csi check-uninstall, demo, doctor, server, ui, version, help, completion bash, completion fish,
	completion powershell, completion zsh, events, status, top, support-bundle, metadata backup, recovery status, rescue list,
	backup attach, backup init, backup list, backup verify, backup upgrade, backup policy list, backup policy set, standby list, snapshot diff, snapshot list,
	snapshot group list, volume deleted, volume list, volume map, volume show, credentials create, credentials list,
	credentials renew, credentials revoke, tls allow-plain, tls enable, tls require, tls rotate-ca, tls set, tls status,
	token create, token revoke, disk add, disk drain, disk forget, disk hold, disk keeper, disk list, disk prepare, disk set,
	maintenance end, maintenance start, node cordon, node drain, node list, node ready, node show, node uncordon, node vacate,
	rebalance limit, rebalance pause, rebalance resume`

// make test runs this, so that the author of a new command must decide what a repetition does, and
// what the command may destroy.
func TestEveryCommandIsInATable(t *testing.T) {
	var lines []string
	for _, r := range repetitions {
		lines = append(lines, r.line)
	}
	for _, d := range destructions {
		lines = append(lines, d.line)
	}
	harmless := strings.Split(strings.Join(strings.Fields(withoutData), " "), ", ")
	commands := commandsBelow(t, nil)
	for _, command := range commands {
		tested := slices.ContainsFunc(lines, func(line string) bool { return strings.HasPrefix(line+" ", command+" ") })
		if tested == slices.Contains(harmless, command) {
			t.Errorf("gabion %s must be either in repetitions or destructions, or else in withoutData", command)
		}
	}
	for _, command := range harmless {
		if !slices.Contains(commands, command) {
			t.Errorf("withoutData lists %q, which is no command", command)
		}
	}
}

// commandsBelow lists the commands that have no subcommands.
func commandsBelow(t *testing.T, path []string) (all []string) {
	complete := exec.CommandContext(t.Context(), gabionPath, slices.Concat([]string{"help"}, path)...)
	_, listing, _ := strings.Cut(string(testkit.Must(complete.Output())), "\nUsage:")
	listing, _, _ = strings.Cut(listing, "Flags:")
	if !strings.Contains(listing, "[command]") {
		return []string{strings.Join(path, " ")}
	}
	for line := range strings.Lines(listing) {
		if name, rest, _ := strings.Cut(strings.TrimPrefix(line, "  "), " "); strings.HasPrefix(line, "  ") && name != "gabion" && rest != "" && !strings.HasSuffix(name, ",") {
			all = append(all, commandsBelow(t, append(slices.Clone(path), name))...)
		}
	}
	return all
}
