package cluster_test

import (
	"fmt"
	"math/rand/v2"
	"os/exec"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
)

// primary returns the server that has the grant, and the other server that reported it.
func (r *racks) primary(t *testing.T) (primary, witness *cluster.Server) {
	t.Helper()
	i, granted := 0, r.granted(t, r.Servers[0])
	testkit.Eventually(t, timeout, "it is known who serves", func() bool { // not while the metadata service elects a leader
		name := granted()
		i = slices.IndexFunc(r.Servers, func(s *cluster.Server) bool { return s.Node == name })
		return i >= 0
	})
	return r.Servers[i], r.Servers[(i+1)%len(r.Servers)]
}

// granted returns a function that asks a server which node has the grant. The result is empty if
// the server does not currently know.
func (r *racks) granted(t *testing.T, witness *cluster.Server) func() string {
	t.Helper()
	service := api(t, witness)
	return func() string {
		v, err := service.GetVolume(t.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: r.uris.VolumeID()}})
		if err != nil {
			return ""
		}
		return v.Grant.GetNode()
	}
}

// blow is a fault of a volume's primary, and its recovery.
type blow struct {
	trouble
	aim time.Duration // the documented maximum pause
}

// ports lists selected ports of every server.
func (r *racks) ports(kind func(cluster.Ports) []int) (all []int) {
	for _, s := range r.Servers {
		all = append(all, kind(s.Ports)...)
	}
	return all
}

func (r *racks) blows() []blow {
	signal := func(sig syscall.Signal) func(*testing.T, *cluster.Server) {
		return func(t *testing.T, s *cluster.Server) { testkit.Check(t, s.Signal(sig)) }
	}
	passes := func(*testing.T, *cluster.Server) {}
	thaw := func(_ *testing.T, s *cluster.Server) { _ = exec.Command("fsfreeze", "-u", s.Disks[0]).Run() } // it may be thawed
	freeze := func(t *testing.T, s *cluster.Server) {
		system(t, "fsfreeze", "-f", s.Disks[0])
		t.Cleanup(func() { thaw(t, s) })
	}
	replica := r.ports(func(p cluster.Ports) []int { return []int{p.Replica} })
	metadata := r.ports(func(p cluster.Ports) []int { return []int{p.Metadata, p.Raft} })
	brief, rounds := time.Second, scaled(1, 100)
	return []blow{
		{trouble{name: "killed", begin: func(_ *testing.T, s *cluster.Server) { s.Kill() }, end: func(t *testing.T, s *cluster.Server) { ready(t, s) }, lasts: brief, rounds: scaled(2, 100)}, 2 * time.Second},
		{trouble{name: "handed over", begin: func(t *testing.T, s *cluster.Server) { cli(t, s, "volume", "move", "v") }, end: passes, lasts: brief, rounds: rounds}, 500 * time.Millisecond},
		{trouble{name: "frozen", begin: signal(syscall.SIGSTOP), end: signal(syscall.SIGCONT), lasts: time.Duration(scaled(1, 60)) * time.Second, rounds: scaled(1, 10)}, 4 * time.Second},
		{trouble{name: "its disk hangs", begin: freeze, end: thaw, lasts: brief, rounds: rounds}, 7 * time.Second},
		{trouble{name: "cut off", begin: func(t *testing.T, s *cluster.Server) { testkit.Check(t, s.In.Cut()) }, end: func(t *testing.T, s *cluster.Server) { testkit.Check(t, s.In.Heal()) }, lasts: brief, rounds: rounds}, 4 * time.Second},
		{trouble{name: "cut off from the other copies", begin: func(t *testing.T, s *cluster.Server) { testkit.Check(t, s.In.CutPorts(replica...)) }, end: func(t *testing.T, s *cluster.Server) { testkit.Check(t, s.In.HealPorts(replica...)) }, lasts: brief, rounds: rounds}, 4 * time.Second},
		{trouble{name: "cut off from the metadata", begin: func(t *testing.T, s *cluster.Server) { testkit.Check(t, s.In.CutPorts(metadata...)) }, end: func(t *testing.T, s *cluster.Server) { testkit.Check(t, s.In.HealPorts(metadata...)) }, stays: true, lasts: 3 * time.Second, rounds: rounds}, time.Second},
	}
}

// slack is the allowance for a busy machine beyond the documented pause.
const slack = 3

// The primary fails under load. Its client continues through another server after a short pause and
// without an error, and the replicas end up identical.
func TestPrimaryFails(t *testing.T) {
	t.Parallel() // it mostly waits
	if !ownNetwork(t) {
		return
	}
	random := seeded(t)
	r := startWithVolume(t, "24MiB", partitionable(cluster.Options{}, buffered()))
	l, c := newLoad(t, "v", r.uris, false), r.Follow(t, r.uris)
	all := r.blows()
	testkit.Check(t, c.Zero(0, loadSize, true)) // allocates all replicas
	stalls := map[string][]time.Duration{}
	for round, done := 0, false; !done; round++ {
		done = true
		for _, blow := range all {
			if round >= blow.rounds {
				continue
			}
			done = false
			t.Run(fmt.Sprintf("%d/%s", round, blow.name), func(t *testing.T) {
				name, pause := r.outlive(t, l, c, random, blow)
				stalls[name] = append(stalls[name], pause)
			})
			if t.Failed() {
				return
			}
		}
	}
	for name, pauses := range stalls {
		slices.Sort(pauses)
		t.Logf("%s: %d rounds, longest answer: median %v, worst %v", name, len(pauses), pauses[len(pauses)/2], slices.Max(pauses))
	}
	for round := range scaled(1, 20) {
		t.Run(fmt.Sprintf("%d/B148 all are killed and start in any order", round), func(t *testing.T) { r.outliveAll(t, l, c, random) })
	}
	t.Run("the metadata service is away", func(t *testing.T) { r.withoutMetadata(t, l, c, random) })
	t.Run("blocks are registers", func(t *testing.T) { r.staysLinearizable(t, c, random) })
}

// staysLinearizable checks that each block is a linearizable register for all users of the client,
// whichever server they reach.
func (r *racks) staysLinearizable(t *testing.T, c *client.Client, random *rand.Rand) {
	r.whole(t)
	r.leader(t) // all are voters, so any one may fail
	var moves []blow
	for _, one := range r.blows() {
		if !one.stays {
			one.lasts = time.Second
			moves = append(moves, one)
		}
	}
	for began := time.Now(); time.Since(began) < time.Duration(scaled(10, 600))*time.Second; {
		hit := moves[random.IntN(len(moves))]
		testkit.Check(t, linearizable(t, c, random, make(writers, registers), func() {
			<-time.After(300 * time.Millisecond)
			primary, moved, _ := r.strike(t, hit)
			<-time.After(300 * time.Millisecond)
			t.Logf("%s %s: another had the grant after %v", primary.Node, hit.name, moved)
		}))
	}
	r.identical(t)
}

// strike injects a fault into the primary. It returns the time until another server had the grant,
// and the time from the end of the fault until all replicas were in sync.
func (r *racks) strike(t *testing.T, hit blow) (primary *cluster.Server, moved, again time.Duration) {
	t.Helper()
	primary, witness := r.primary(t)
	began, granted := time.Now(), r.granted(t, witness)
	hit.begin(t, primary)
	if !hit.stays {
		testkit.Eventually(t, time.Minute, "another serves", func() bool { node := granted(); return node != "" && node != primary.Node })
	}
	moved = time.Since(began)
	<-time.After(hit.lasts)
	hit.end(t, primary)
	return primary, moved, r.whole(t)
}

// outliveAll checks that requests wait while all servers are down, and resume once two have
// restarted in any order.
func (r *racks) outliveAll(t *testing.T, l *load, c *client.Client, random *rand.Rand) {
	const aim = 5 * time.Second
	r.whole(t)
	stop := l.burden(c, random)
	<-time.After(300 * time.Millisecond)
	for _, s := range r.Servers {
		s.Kill()
	}
	order := random.Perm(len(r.Servers))
	for _, i := range order {
		<-time.After(time.Duration(random.Int64N(int64(time.Second))))
		testkit.Check(t, r.Servers[i].Launch())
	}
	last := time.Now()
	for _, s := range r.Servers {
		testkit.Check(t, s.WaitReady(t.Context()))
	}
	again := r.whole(t)
	<-time.After(300 * time.Millisecond)
	served := stop().first(last).Sub(last)
	t.Logf("started as %v: served %v after the last start, all copies counted %v after all were ready", order, served, again)
	if served > slack*aim {
		t.Errorf("served only %v after the last start", served)
	}
	l.judge(t, c, 0)
	r.identical(t)
}

// withoutMetadata checks that I/O continues, and clients can connect and disconnect, while all
// metadata traffic between servers is blocked.
func (r *racks) withoutMetadata(t *testing.T, l *load, c *client.Client, random *rand.Rand) {
	r.whole(t)
	primary, _ := r.primary(t)
	plain := volume(t, primary, "plain", "24MiB", "--replicas", "3", "--rack", primary.Rack)
	use(t, connect(t, primary, plain))
	metadata := r.ports(func(p cluster.Ports) []int { return []int{p.Metadata, p.Raft} })
	stop := l.burden(c, random)
	for _, s := range r.Servers {
		testkit.Check(t, s.In.CutPorts(metadata...))
	}
	sessions := 0
	for began := time.Now(); time.Since(began) < time.Duration(scaled(5, 600))*time.Second; sessions++ {
		conn := connect(t, primary, plain)
		use(t, conn)
		testkit.Check(t, conn.Close())
		<-time.After(50 * time.Millisecond)
	}
	for _, s := range r.Servers {
		testkit.Check(t, s.In.HealPorts(metadata...))
	}
	_, longest := stop().between(time.Time{}, time.Now())
	t.Logf("longest answer %v; %d sessions were opened meanwhile", longest, sessions)
	if longest > slack*time.Second {
		t.Errorf("an answer took %v", longest)
	}
	r.whole(t)
	l.judge(t, c, 0)
	r.identical(t)
}

// outlive injects a fault into the primary of a volume under load, and returns the maximum latency.
func (r *racks) outlive(t *testing.T, l *load, c *client.Client, random *rand.Rand, hit blow) (name string, pause time.Duration) {
	r.whole(t)
	primary, _ := r.primary(t)
	leader := r.leader(t) // all are voters, so any one may fail
	name = hit.name
	if hit.name == "killed" && leader == primary {
		name, hit.aim = name+", and led the metadata service", hit.aim+time.Second
	}
	stop := l.burden(c, random)
	<-time.After(300 * time.Millisecond) // let the load start
	_, moved, again := r.strike(t, hit)
	<-time.After(300 * time.Millisecond)
	_, pause = stop().between(time.Time{}, time.Now())
	t.Logf("%s %s: longest answer %v, another had the grant after %v, all copies counted %v after the end; %d requests so far", primary.Node, name, pause, moved, again, l.acked)
	if pause > slack*hit.aim {
		t.Errorf("an answer took %v", pause)
	}
	l.judge(t, c, 0)
	r.identical(t)
	return name, pause
}
