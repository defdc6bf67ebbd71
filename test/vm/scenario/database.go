package scenario

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/test/vm/lab"
)

func database() []lab.Scenario {
	return []lab.Scenario{
		{Name: "postgresql", Run: postgresql, Database: true, Once: true, Memory: 2048, Timeout: 15 * time.Minute},
	}
}

// postgresql: pgbench commits while the primary is killed, the next primary's node is drained, and
// snapshots are taken. Then the database crashes. The volume and every restored snapshot recover to
// an undamaged database with all the commits that were acknowledged in time.
func postgresql(t *lab.T) {
	r := startDatabase(t)
	for round := range t.Rounds(1, 5) {
		// Recovery replays the log from the last checkpoint. With one before each fault and a
		// snapshot after it, a check depends on the log written during the fault, and on the pages
		// written before it.
		r.db.Query("CHECKPOINT")
		r.killPrimary()
		r.snapshot(fmt.Sprint("after-kill-", round))
		r.db.Query("CHECKPOINT")
		r.drainPrimary()
		r.snapshot(fmt.Sprint("after-drain-", round))
	}
	t.NoIOErrors()
	sent, acknowledged := r.crash()
	r.compareReplicas()
	r.verify(r.volume, acknowledged, sent)
	for _, s := range r.snapshots {
		spec := r.volume.VolumeSpec
		spec.Name, spec.Snapshot = "restored-"+s.name, s.id
		r.verify(t.Volume(r.plugin, r.plugin, spec), s.least, s.most)
	}
	if said := t.KernelLines("error.* dev nbd|EXT4-fs error"); len(said) > 0 {
		t.Errorf("the kernel reports errors: %q", said)
	}
}

// databaseRun is PostgreSQL under pgbench, on a volume with replicas on three of four servers.
type databaseRun struct {
	t         *lab.T
	servers   []*lab.Server
	plugin    *lab.Plugin
	volume    *lab.Volume
	db        *lab.Database
	bench     *lab.Pgbench
	snapshots []databaseSnapshot
}

// databaseSnapshot must contain the commits acknowledged before it was requested, and none sent
// after the request returned.
type databaseSnapshot struct {
	name, id    string
	least, most lab.Commits
}

const databaseReplicas = 3

func startDatabase(t *lab.T) *databaseRun {
	t.LoadDriver()
	t.InstallPostgreSQL()
	r := &databaseRun{t: t, servers: t.NewFourRacks()}
	for _, s := range r.servers {
		s.Start()
	}
	r.plugin = t.Plugin()
	r.volume = t.Volume(r.plugin, r.plugin, lab.VolumeSpec{Name: "db", Size: 128 * mib, Parameters: map[string]string{"replicas": fmt.Sprint(databaseReplicas)}})
	r.db = t.Database("original", r.volume.Up("pod"))
	r.db.Init()
	r.db.Start()
	r.db.InitPgbench()
	r.awaitTolerance()
	r.bench = r.db.Pgbench()
	return r
}

func (r *databaseRun) server(node string) *lab.Server {
	i := slices.IndexFunc(r.servers, func(s *lab.Server) bool { return s.Node() == node })
	if i < 0 {
		r.t.Fatalf("no server is named %q", node)
	}
	return r.servers[i]
}

func (r *databaseRun) awaitTolerance() {
	await(r.t, "any server can be missed", func() bool {
		return strings.Contains(r.servers[0].CLI("status"), "survives the loss of any one server")
	})
}

// primary waits until the cluster can lose a server, and returns the volume's primary and another
// server.
func (r *databaseRun) primary() (primary, other *lab.Server) {
	r.awaitTolerance()
	first := r.servers[0]
	if primary = r.server(first.Serves(r.volume)); primary == first {
		return primary, r.servers[1]
	}
	return primary, first
}

// killPrimary kills the primary, and restarts it once the database commits without it.
func (r *databaseRun) killPrimary() {
	primary, other := r.primary()
	reconnects := r.plugin.Reconnects(r.volume)
	r.bench.During("the primary "+primary.Node()+" killed", func() {
		primary.Kill()
		r.bench.Steady()
	})
	if now := other.Serves(r.volume); now == "" || now == primary.Node() || r.plugin.Reconnects(r.volume) == reconnects {
		r.t.Fatalf("the device did not fail over from %s: the primary is %q", primary.Node(), now)
	}
	r.bench.During(primary.Node()+" restarted and resynced", func() {
		primary.Start()
		await(r.t, "every replica is in sync", func() bool { return len(other.InSync(r.volume.Name)) == databaseReplicas })
	})
}

// drainPrimary drains the primary's node, which moves both the primary and a replica. The node
// then returns to service, as the target of the next drain.
func (r *databaseRun) drainPrimary() {
	primary, other := r.primary()
	node := primary.Node()
	before := other.InSync(r.volume.Name)
	commits := r.bench.During(node+" drained", func() {
		other.CLI("node", "drain", node, "--wait")
		await(r.t, "the primary leaves "+node, func() bool {
			now := other.Serves(r.volume)
			return now != "" && now != node
		})
	})
	if commits == 0 {
		r.t.Fatalf("no transaction was committed during the drain of %s", node)
	}
	if after := other.InSync(r.volume.Name); !slices.Contains(before, node) || slices.Contains(after, node) || len(after) != databaseReplicas {
		r.t.Fatalf("the drain of %s did not move its replica: in sync were %v, and are %v", node, before, after)
	}
	other.CLI("node", "drain", node, "--undo")
}

func (r *databaseRun) snapshot(name string) {
	s := databaseSnapshot{name: name}
	r.bench.During("snapshot "+name, func() {
		_, s.least = r.bench.Record()
		s.id = r.volume.TakeSnapshot(name)
		s.most, _ = r.bench.Record()
	})
	r.snapshots = append(r.snapshots, s)
}

// crash kills PostgreSQL during a commit, and removes the device with its page cache. The file
// system is shut down first, so that unmounting writes nothing that the database had not synced.
func (r *databaseRun) crash() (sent, acknowledged lab.Commits) {
	r.bench.AwaitCommit()
	r.db.Kill()
	r.t.Sh("xfs_io", "-x", "-c", "shutdown", r.volume.Target("pod")) // ext4 has the same ioctl
	sent, acknowledged = r.bench.Wait()
	r.volume.Down()
	if device := r.volume.Device(); device != "" {
		r.t.Fatalf("%s outlives the unstage", device)
	}
	return sent, acknowledged
}

// compareReplicas extends the checks to all replicas, since reads go to only one.
func (r *databaseRun) compareReplicas() {
	nodes := r.servers[0].InSync(r.volume.Name)
	if len(nodes) != databaseReplicas {
		r.t.Fatalf("only %v are in sync", nodes)
	}
	for _, node := range nodes[1:] {
		r.t.Sh("cmp", r.server(nodes[0]).Image(r.volume), r.server(node).Image(r.volume))
	}
}

// verify stages a volume, recovers its database and checks it.
func (r *databaseRun) verify(v *lab.Volume, least, most lab.Commits) {
	db := r.t.Database(v.Name, v.Up("check"))
	db.Recover()
	db.CheckPgbench(least, most)
	db.CheckAndStop()
	v.Down()
}
