package cluster_test

import (
	"bytes"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
)

// destruction is a command line that would give up data, and a reason why it must not. No line has a
// terminal. Its scene also has the volume "web", and db has changed since monday.
type destruction struct {
	line    string
	because string
	arrange func(*testing.T, *scene) (undo func())
	says    string
}

const (
	discardDB = "backup restore $ID db --in-place --discard"
	direct    = " --target $DIR/backups"
	toDevice  = "$DIR/device --force"
)

var destructions = []destruction{
	{"snapshot revert db monday", "no terminal", nil, "--yes NAME"},
	{"snapshot revert db monday --yes web", "another name", nil, "must be db"},
	{"snapshot revert db monday --yes db", "damaged block", rotSavedBlock, "lost"},
	{"snapshot revert db monday --yes db", "missing source", removeLogs, "lost"},

	{"backup restore $ID web --in-place", "no terminal", nil, "--yes ID"},
	{"backup restore $ID web --in-place --discard", "no terminal", nil, "--yes ID"},
	{"backup restore $ID web --in-place --discard" + direct, "no terminal", nil, "--yes ID"},
	{"backup restore $ID db --in-place", "damaged block", rotBackup, "rolled back"},
	{discardDB, "damaged block", rotBackup, "corrupt"},
	{discardDB + direct, "damaged block", rotBackup, "corrupt"},
	{discardDB, "missing source", hideBackups, "backup"},
	{"backup restore $ID --file " + toDevice + direct, "damaged block", rotBackup, "corrupt"},
	{"volume export monday " + toDevice, "damaged block", rotSavedBlock, "lost"},
	{"rescue assemble db $DIR/image $PATH", "another file", whileStopped, "exists"},

	{"standby promote new", "stale source", outdateStandby, "--allow-stale"},
	{"standby promote new", "missing source", func(t *testing.T, c *scene) func() { follow(t, c); return hideBackups(t, c) }, "--allow-stale"},
	{"standby promote new", "emptied source", func(t *testing.T, c *scene) func() { follow(t, c); return afterRunning("backup delete $ID")(t, c) }, "--allow-stale"},

	{"backup delete $ID", "no terminal", inAnotherCluster, "--yes ID"},
	{"backup policy delete", "no terminal", afterRunning("backup policy set --schedule none"), "--yes cluster"},
	{"volume declare-lost db --replica $DISK", "no terminal", nil, "--yes NAME"},
	{"volume declare-lost db --replica $DISK --yes db", "intact replica", nil, "in-sync"},
	{"recovery accept-loss db --yes db", "open volume", nil, "is open"},
	{"volume release db", "no suspended load", nil, "db"},
	{"metadata recover --data $DATA", "no terminal", whileStopped, "--yes NAME"},
	{"metadata recover --data $DIR/data --node $NODE --from $DIR/metadata --yes $NODE", "damaged block", rotMetadata, "metadata"},

	// These name exactly what they delete, and nothing replaces it.
	{"volume delete db", "in use", attached("db"), "detach"},
	{"volume delete monday", "a snapshot", nil, "snapshot delete"},
	{"volume purge db", "not deleted", nil, "db"},
	{"snapshot delete db", "a volume", nil, "volume delete"},
	{"snapshot group delete friday", "in use", attached("friday-db"), "detach"},
	{"node remove $NODE", "last replica", nil, "node"},
	{"node readmit $NODE", "running", nil, "node"},
	{"disk remove $DISK", "last replica", nil, "drain"},
	{"disk replace $DISK", "last replica", nil, "disk"},
}

// Nothing irreversible starts on a guess.
func TestDestructiveCommands(t *testing.T) {
	t.Parallel()
	for _, d := range destructions {
		t.Run(strings.ReplaceAll(d.line, "/", " ")+": "+d.because, func(t *testing.T) {
			t.Parallel()
			c := newScene(t)
			c.run(t, "volume create web --size 4MiB")
			kept := map[string][]byte{"web": c.write(t, "web", 3, mib), "db": c.write(t, "db", 2, mib), "$DIR/image": c.first}
			if strings.Contains(d.line, toDevice) {
				kept["$DIR/device"] = c.addDevice(t)
			}
			undo := func() {}
			if d.arrange != nil {
				undo = d.arrange(t, c)
			}
			refusal := cliRefuses(t, c.Server, 1, c.args(strings.NewReplacer("$DATA", dataDirOf(c.Server), "$PATH", c.Disks[0]).Replace(d.line))...)
			_, said, _ := strings.Cut(refusal, "exit status 1")
			mentions(t, said, d.says)
			undo()
			for name, want := range kept {
				sameBytes(t, name, c.read(t, name), want)
			}
		})
	}
}

// addDevice links $DIR/device to a block device, and returns its content.
func (c *scene) addDevice(t *testing.T) []byte {
	testkit.Need(t, "losetup")
	old := noise(4, 0, sceneSize)
	device := strings.TrimSpace(string(testkit.Must(exec.Command("losetup", "--find", "--show", imageFile(t, old)).Output())))
	t.Cleanup(func() { testkit.Check(t, exec.Command("losetup", "--detach", device).Run()) })
	testkit.Check(t, os.Symlink(device, filepath.Join(c.dir, "device")))
	return old
}

func afterRunning(lines string) func(*testing.T, *scene) func() {
	return func(t *testing.T, c *scene) func() {
		c.run(t, lines)
		return func() {}
	}
}

func attached(name string) func(*testing.T, *scene) func() {
	return func(t *testing.T, c *scene) func() {
		c.run(t, "attach --read-only "+name)
		return func() { c.run(t, "detach "+name) }
	}
}

func whileStopped(t *testing.T, c *scene) func() {
	testkit.Check(t, c.Stop())
	return func() { ready(t, c.Server) }
}

// flipBit damages a file in place, at the offset that at finds in its content.
func flipBit(path string, at func([]byte) int) error {
	content, err := os.ReadFile(path)
	if i := at(content); err == nil && i >= 0 {
		content[i] ^= 1
		return os.WriteFile(path, content, 0o600)
	}
	return err
}

func middle(p []byte) int { return len(p) / 2 }

// rotSavedBlock damages the last block of the snapshots, which db has overwritten.
func rotSavedBlock(t *testing.T, c *scene) func() {
	damageChain(t, c.Server, chainLogs, func(path string) error {
		return flipBit(path, func(log []byte) int { return bytes.Index(log, c.first[sceneSize-4096:]) })
	})
	return func() {}
}

func removeLogs(t *testing.T, c *scene) func() {
	damageChain(t, c.Server, chainLogs, os.Remove)
	return func() {}
}

// rotBackup damages the last chunk of the backup, which is the one that differs from db.
func rotBackup(t *testing.T, c *scene) func() {
	var chunks []string
	testkit.Check(t, filepath.Walk(filepath.Join(c.dir, "backups"), func(path string, info os.FileInfo, err error) error {
		if err == nil && info.Size() >= mib && bytes.Contains(bytesOfFile(t, path), c.first[sceneSize-4096:]) {
			chunks = append(chunks, path)
		}
		return err
	}))
	testkit.Check(t, flipBit(slices.Max(chunks), middle))
	return func() {}
}

func hideBackups(t *testing.T, c *scene) func() {
	dir := filepath.Join(c.dir, "backups")
	testkit.Check(t, errors.Join(os.Rename(dir, dir+".away"), os.Mkdir(dir, 0o700)))
	return func() {}
}

func rotMetadata(t *testing.T, c *scene) func() {
	c.run(t, "metadata backup $DIR/metadata")
	testkit.Check(t, errors.Join(flipBit(filepath.Join(c.dir, "metadata"), middle), os.Mkdir(filepath.Join(c.dir, "data"), 0o700)))
	return whileStopped(t, c)
}

func follow(t *testing.T, c *scene) {
	c.run(t, "standby create new --source db --target default --interval 1h")
	c.awaitStandby(t)
}

func outdateStandby(t *testing.T, c *scene) func() {
	follow(t, c)
	return afterRunning("backup create db")(t, c)
}

// inAnotherCluster directs the scene's commands to a new cluster that has the same target.
func inAnotherCluster(t *testing.T, c *scene) func() {
	var owner *cluster.Server
	owner, c.Server = c.Server, start(t, "--backup-targets", filepath.Join(c.dir, "targets.yaml"))
	return func() {
		c.Server = owner
		sameBytes(t, "the backup", c.read(t, "backup"), c.first)
	}
}
