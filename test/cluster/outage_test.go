package cluster_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/cluster"
)

// outage is a simultaneous failure of several servers.
type outage struct {
	unplugged []*cluster.Server // their machines lose power
	killed    []*cluster.Server // only their processes end
	at        time.Time
}

func (o outage) String() string {
	names := func(servers []*cluster.Server) (all []string) {
		for _, s := range servers {
			all = append(all, s.Node)
		}
		return all
	}
	return fmt.Sprintf("%v without power, %v killed", names(o.unplugged), names(o.killed))
}

// strike stops the servers. Those that lose power go first, so that no quorum remains to mark out
// those that are only killed.
func (o outage) strike(t *testing.T) {
	t.Helper()
	for _, s := range o.unplugged {
		testkit.Check(t, s.In.Cut())
	}
	for _, s := range slices.Concat(o.unplugged, o.killed) {
		testkit.Check(t, s.Signal(os.Kill))
	}
	for _, s := range o.unplugged {
		s.Kill()
		if s.Machine == nil {
			loseUnsynced(t, s.Disks[0], logDisk(t, s))
		}
		testkit.Check(t, s.In.Heal())
	}
	for _, s := range o.killed {
		s.Kill()
	}
}

// loseUnsynced puts file systems into their state after a power cut.
func loseUnsynced(t *testing.T, points ...string) {
	t.Helper()
	for _, point := range points {
		system(t, "xfs_io", "-x", "-c", "shutdown", point)
		remount(t, point)
	}
}

// pass restarts the servers in arbitrary order.
func (o outage) pass(t *testing.T, random *rand.Rand) {
	t.Helper()
	all := slices.Concat(o.unplugged, o.killed)
	random.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	for _, s := range all {
		<-time.After(time.Duration(random.Int64N(int64(time.Second))))
		testkit.Check(t, s.Launch())
	}
	for _, s := range all {
		testkit.Check(t, s.WaitReady(t.Context()))
	}
}

// tenant is a volume whose client survives any server failure, as a kernel device does.
type tenant struct {
	*racks
	load     *load
	replicas []*cluster.Server // the servers with a replica
	safe     bool              // acknowledged writes are durable
	idle     bool              // all is flushed, and nothing more is written
	export   string            // with cache epoch and session
	client   *client.Client
	marked   time.Time // when anything was last known to be marked as not flushed
}

// unmarked is how long a volume must be idle before all its dirty bits are certain to be clear.
const unmarked = 40 * time.Second

// tenants are volumes of all kinds, each with one client.
func (r *racks) tenants(t *testing.T) (all []*tenant) {
	t.Helper()
	for i, kind := range []struct {
		replicas   int
		safe, idle bool
	}{{1, false, false}, {1, false, true}, {1, true, false}, {3, false, false}, {3, false, true}, {3, true, false}} {
		first, name, durability := r.Servers[i%len(r.Servers)], fmt.Sprint("tenant", i), "flush"
		if kind.safe {
			durability = "write-through"
		}
		u := volume(t, first, name, "24MiB", "--replicas", fmt.Sprint(kind.replicas), "--durability", durability, "--rack", first.Rack)
		v := &tenant{racks: &racks{r.Cluster, u}, load: newLoad(t, name, u, kind.safe), replicas: r.Servers, safe: kind.safe, idle: kind.idle}
		if kind.replicas == 1 {
			v.replicas = []*cluster.Server{first}
		}
		v.open(t)
		v.write(t)
		testkit.Check(t, v.flush())
		all = append(all, v)
	}
	return all
}

func (v *tenant) String() string {
	return fmt.Sprintf("%s (copies: %d, write-through: %v, idle: %v)", v.load.name, len(v.replicas), v.safe, v.idle)
}

// open begins a session of the newest cache epoch.
func (v *tenant) open(t *testing.T) {
	t.Helper()
	v.export = fmt.Sprintf("%s/%d/%d", v.uris.Export(), show(t, v.Servers[0], v.load.name).CacheEpoch, time.Now().UnixMilli())
	testkit.Check(t, v.connect(t))
	t.Cleanup(v.client.Abort)
}

func (v *tenant) connect(t *testing.T) (err error) {
	v.client, err = client.Follow(t.Context(), v.Targets(v.export), client.Config{RetryTimeout: 3 * time.Minute})
	return err
}

func (v *tenant) write(t *testing.T) {
	t.Helper()
	w, p := v.load.log.Write(0, loadGrain, false), make([]byte, loadGrain)
	w.Fill(p)
	_, err := v.client.WriteAt(p, 0)
	testkit.Check(t, err)
	w.Acked()
	v.marked = time.Now()
}

func (v *tenant) flush() error {
	f := v.load.log.Flush()
	err := v.client.Flush()
	if err == nil {
		f.Acked()
	}
	return err
}

// use keeps a volume busy until the returned function is called.
func (v *tenant) use(t *testing.T, random *rand.Rand, pause time.Duration) (stop func()) {
	t.Helper()
	if v.idle {
		return func() {}
	}
	v.write(t)
	end := v.load.calmly(v.client, rand.New(rand.NewPCG(random.Uint64(), 1)), pause)
	return func() {
		if _, err := end(); err != nil && !errors.Is(err, block.ErrCacheLost) {
			t.Errorf("%v: %v", v, err)
		}
	}
}

// judge asks a surviving client whether all acknowledged writes are durable, then verifies the
// data. The client must be refused permanently if and only if data may have been lost. That is
// undetermined while flushed regions are still dirty.
func (v *tenant) judge(t *testing.T, o outage) {
	t.Helper()
	kept := v.safe || slices.ContainsFunc(v.replicas, func(s *cluster.Server) bool { return !slices.Contains(o.unplugged, s) })
	marked := !v.idle || o.at.Sub(v.marked) < unmarked
	err := v.flush()
	lost := errors.Is(err, block.ErrCacheLost)
	switch {
	case err != nil && !lost:
		t.Errorf("%v: %v", v, err)
	case lost && (kept || !marked):
		t.Errorf("%v: refused, though nothing is lost: %v", v, err)
	case !lost && !kept && !v.idle:
		t.Errorf("%v: a flush succeeded, though acknowledged data may be gone", v)
	}
	v.client.Abort()
	if lost {
		v.load.log.Lost()
		if err := v.connect(t); !errors.Is(err, block.ErrCacheLost) {
			t.Errorf("%v: the client that was refused comes back: %v", v, err)
		}
	}
	v.open(t)
	v.load.judge(t, v.client, 0)
	if marked {
		v.marked = time.Now()
	}
}

// rest waits until the dirty bits of the idle volumes are certain to be clear.
func rest(tenants []*tenant) {
	for _, v := range tenants {
		<-time.After(time.Until(v.marked.Add(unmarked)))
	}
}

// survive runs an outage while the volumes' clients stay alive.
func survive(t *testing.T, tenants []*tenant, random *rand.Rand, pause time.Duration, o outage) {
	t.Helper()
	var stop []func()
	for _, v := range tenants {
		stop = append(stop, v.use(t, random, pause))
	}
	<-time.After(time.Duration(random.Int64N(int64(time.Second))))
	o.at = time.Now()
	o.strike(t)
	o.pass(t, random)
	ready := time.Now()
	for _, s := range stop {
		s()
	}
	t.Logf("%v: ready after %v, all volumes served %v later", o, ready.Sub(o.at), time.Since(ready))
	for _, v := range tenants {
		v.judge(t, o)
	}
	for _, v := range tenants {
		if len(v.replicas) > 1 {
			v.whole(t)
		}
		testkit.Check(t, v.flush())
	}
}

// identical compares the on-disk replicas of each volume.
func identical(t *testing.T, tenants []*tenant) {
	t.Helper()
	for _, v := range tenants {
		if len(v.replicas) > 1 {
			v.racks.identical(t)
		}
	}
}

// Processes are killed and machines lose power simultaneously, while the clients stay alive. All
// flushed data survives, and a client is refused permanently if and only if acknowledged data may
// have been lost (H15, H21, H22, H36).
func TestOutages(t *testing.T) { testOutages(t, false) }

// With buffered I/O, a power cut also loses the page cache.
func TestOutagesWithBufferedIO(t *testing.T) { testOutages(t, true) }

func testOutages(t *testing.T, buffered bool) {
	t.Parallel() // it mostly waits
	if !ownNetwork(t) {
		return
	}
	testkit.Need(t, "xfs_io")
	random, spec := seeded(t), partitionable(ownLogDisk(t), ownLogDisk(t), ownLogDisk(t))
	spec.Buffered = buffered
	r := startWithVolume(t, "24MiB", spec)
	tenants := r.tenants(t)
	r.leader(t) // all vote
	rest(tenants)
	outages := []outage{{unplugged: r.Servers}, {killed: r.Servers}, {unplugged: r.Servers[:1]}, {unplugged: r.Servers}}
	for range scaled(0, 200) {
		outages = append(outages, r.outage(random))
	}
	for _, o := range outages {
		survive(t, tenants, random, 0, o)
		identical(t, tenants)
		if t.Failed() {
			return
		}
	}
}

// outage generates a random outage.
func (r *racks) outage(random *rand.Rand) (o outage) {
	for _, s := range r.Servers {
		switch random.IntN(4) {
		case 0:
		case 1:
			o.killed = append(o.killed, s)
		default:
			o.unplugged = append(o.unplugged, s)
		}
	}
	return o
}
