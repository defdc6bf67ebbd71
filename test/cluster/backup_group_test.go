package cluster_test

import (
	"encoding/binary"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// countInOrder writes a counter to one volume and then to another, until stop is called.
func countInOrder(t *testing.T, first, second *client.Client) (acknowledged *atomic.Uint64, stop func()) {
	acknowledged = new(atomic.Uint64)
	var stopped atomic.Bool
	var writer sync.WaitGroup
	writer.Go(func() {
		page := make([]byte, 4096)
		for n := uint64(1); !stopped.Load(); n++ {
			binary.LittleEndian.PutUint64(page, n)
			for _, c := range []*client.Client{first, second} {
				if _, err := c.WriteAt(page, 0); err != nil {
					t.Errorf("writing %d: %v", n, err)
					return
				}
			}
			acknowledged.Store(n)
		}
	})
	testkit.Eventually(t, timeout, "the client writes", func() bool { return acknowledged.Load() > 0 })
	return acknowledged, func() { stopped.Store(true); writer.Wait() }
}

// counterIn reads the counter of a volume or snapshot.
func counterIn(t *testing.T, s *cluster.Server, name string) uint64 {
	t.Helper()
	page := make([]byte, 4096)
	useVolume(t, s, name, func(c *client.Client) { testkit.Must(c.ReadAt(page, 0)) })
	return binary.LittleEndian.Uint64(page)
}

// A client writes a counter to the volume v and then to w, which have different primaries. Servers
// are killed and primaries handed over while group snapshots are taken. In none is w ahead of v.
func TestGroupSnapshotsKeepWriteOrder(t *testing.T) {
	t.Parallel() // it mostly waits
	v, random := startWithVolume(t, "4MiB", rig.Spec{Disks: rig.XFS(512 * mib)}), seeded(t)
	w := &racks{v.Cluster, volume(t, v.Servers[0], "w", "4MiB", "--replicas", "3", "--durability", "flush", "--rack", "r2")}
	acknowledged, stop := countInOrder(t, v.Follow(t, v.uris), w.Follow(t, w.uris))
	defer stop()
	const perRound = 10
	rounds, kills := scaled(4, 20), 0
	for round := range rounds {
		v.whole(t)
		w.whole(t)
		v.survivesAny(t)
		victim, at := []*racks{v, w}[random.IntN(2)].primary(t)
		var before [perRound]uint64
		var faults sync.WaitGroup
		strike := random.IntN(perRound)
		for i := range before {
			delay := time.Duration(random.Int64N(int64(40 * time.Millisecond))) // somewhere in the snapshot
			if i == strike && round%2 == 0 {
				kills++
				faults.Go(func() { time.Sleep(delay); victim.Kill() })
			} else if round%2 == 1 && i%2 == 0 {
				moved := []*racks{v, w}[random.IntN(2)]
				faults.Go(func() { time.Sleep(delay); handOver(t, at, moved) })
			}
			before[i] = acknowledged.Load()
			takeGroup(t, at, fmt.Sprint("g", i), v.uris.VolumeID(), w.uris.VolumeID())
			faults.Wait()
		}
		for i, least := range before {
			name := fmt.Sprint("g", i)
			if first, second := counterIn(t, at, name+"-v"), counterIn(t, at, name+"-w"); second > first || first > second+1 || second < least {
				t.Errorf("round %d: %s has %d in v and %d in w; %d was acknowledged before it", round, name, first, second, least)
			}
			cli(t, at, "snapshot", "group", "delete", name)
		}
		if round%2 == 0 {
			ready(t, victim)
		}
	}
	t.Logf("%d group snapshots, %d kills, %d handovers requested, %d pairs of writes", rounds*perRound, kills, rounds/2*perRound/2, acknowledged.Load())
	if left := snapshotNames(t, v.Servers[0], "v"); len(left) > 0 {
		t.Errorf("snapshots are left: %v", left)
	}
}

// takeGroup repeats the request until the group is ready.
func takeGroup(t *testing.T, at *cluster.Server, name string, sources ...string) {
	t.Helper()
	service := api(t, at)
	testkit.Eventually(t, 2*time.Minute, "the group is ready", func() bool {
		_, err := service.CutGroup(t.Context(), &metapb.CutGroupRequest{Name: name, SourceIds: sources})
		return err == nil
	})
}

func handOver(t *testing.T, at *cluster.Server, volume *racks) {
	in := &metapb.MoveVolumeRequest{Volume: &metapb.VolumeRef{Id: volume.uris.VolumeID()}}
	if _, err := api(t, at).MoveVolume(t.Context(), in); err != nil {
		t.Logf("handover: %v", err)
	}
}

// groupBackup holds the fields of a group's backup that the test uses.
type groupBackup struct {
	ID      string `json:"id"`
	State   string `json:"state"`
	GroupID string `json:"group_id"`
	Flushed bool   `json:"flushed"`
}

// A user takes, restores, backs up, schedules and deletes group snapshots.
func TestGroupSnapshotCommands(t *testing.T) {
	t.Parallel()
	dir := tempDir(t)
	targets := filepath.Join(dir, "targets.yaml")
	testkit.Check(t, os.WriteFile(targets, []byte("targets:\n  default: {url: "+filepath.Join(dir, "backups")+", init: true}\n"), 0o600))
	s := layout(t, cluster.Options{Disks: []string{rig.Mount(t, "xfs", rig.SmallestXFS)}, Flags: []string{"--default-replicas", "1", "--backup-targets", targets, "--fault-injection"}})
	ready(t, s)
	var devices []*client.Client
	for _, v := range []struct{ name, blockSize string }{{"db", "4096"}, {"log", "512"}} {
		u := volume(t, s, v.name, "4MiB", "--block-size", v.blockSize)
		c := testkit.Must(client.Dial(t.Context(), testkit.Must(client.ParseURI(u.TCP)), client.Config{}))
		defer c.Abort()
		devices = append(devices, c)
	}
	_, stop := countInOrder(t, devices[0], devices[1])
	defer stop()
	inOrder := func(prefix string) uint64 {
		t.Helper()
		db, log := counterIn(t, s, prefix+"db"), counterIn(t, s, prefix+"log")
		if log == 0 || log > db || db > log+1 {
			t.Errorf("%sdb has %d, and its log %d", prefix, db, log)
		}
		return db
	}

	mentions(t, cliRefuses(t, s, 1, "snapshot", "group", "create", "db", "log"), "a name of its own")
	mentions(t, diagnostics(t, s, []string{"snapshot", "group", "create", "g", "db", "log"}), "g-db (4MiB) is only crash-consistent", "NBD client")
	mentions(t, diagnostics(t, s, []string{"volume", "export", "db", filepath.Join(dir, "db.img")}), "only crash-consistent")
	mentions(t, cli(t, s, "snapshot", "group", "list"), "db,log")
	mentions(t, cliRefuses(t, s, 1, "snapshot", "delete", "g-db"), "snapshot group delete")
	cli(t, s, "volume", "create", "taken-log", "--size", "4MiB")
	mentions(t, cliRefuses(t, s, 1, "snapshot", "group", "restore", "g", "--prefix", "taken-"), "nothing was restored")
	cliRefuses(t, s, 1, "volume", "show", "taken-db")

	var made []groupBackup
	for range 2 { // each command can be repeated
		cli(t, s, "snapshot", "group", "restore", "g", "--prefix", "clone-")
		testkit.Check(t, json.Unmarshal([]byte(cli(t, s, "backup", "create", "g", "--group", "--target", "default", "-o", "json")), &made))
		cli(t, s, "backup", "restore", made[1].ID, "--group", "--prefix", "restored-", "--target", "default")
	}
	mentions(t, cliRefuses(t, s, 1, "backup", "restore", made[1].ID, "--group", "--prefix", "unfit-", "--block-size", "4096", "--target", "default"),
		`volume "log" needs a volume with block size 512`)
	cliRefuses(t, s, 1, "volume", "show", "unfit-db")
	if taken := inOrder("g-"); inOrder("clone-") != taken || inOrder("restored-") != taken || made[0].Flushed {
		t.Errorf("a restore differs from the snapshot, or the backups %v claim a flush", made)
	}
	cli(t, s, "backup", "delete", made[0].ID, "--target", filepath.Join(dir, "backups"))
	mentions(t, cliRefuses(t, s, 1, "backup", "restore", made[1].ID, "--group", "--prefix", "half-", "--target", "default"), "only 1 of the 2 volumes")
	cli(t, s, "snapshot", "group", "delete", "g")
	cli(t, s, "snapshot", "group", "delete", "g", "--if-exists")

	for _, setting := range [][]string{{"--schedule-group", "shop"}, {"--backup-schedule", "2s"}} {
		for _, name := range []string{"db", "log"} {
			cli(t, s, append([]string{"volume", "set", name}, setting...)...)
		}
	}
	var whole string
	testkit.Eventually(t, time.Minute, "the schedule has backed up both volumes as a group", func() bool {
		testkit.Check(t, json.Unmarshal([]byte(cli(t, s, "backup", "list", "--target", "default", "-o", "json")), &made))
		for i, b := range made {
			partner := func(o groupBackup) bool { return o.GroupID == b.GroupID && o.State == "finished" }
			if b.State == "finished" && slices.ContainsFunc(made[:i], partner) {
				whole = b.ID
			}
		}
		return whole != ""
	})
	cli(t, s, "backup", "restore", whole, "--group", "--prefix", "scheduled-", "--target", "default")
	inOrder("scheduled-")
}
