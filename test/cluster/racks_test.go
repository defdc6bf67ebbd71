package cluster_test

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// racks is a cluster and one of its volumes.
type racks struct {
	*rig.Cluster
	uris cluster.URIs
}

// partitionable describes three servers with small disks, any of which can be cut off. The test must
// run in its own network namespace.
func partitionable(overrides ...cluster.Options) rig.Spec {
	return rig.Spec{Namespaces: true, Disks: []rig.Disk{{FS: "ext4", Size: 160 * mib}}, Overrides: overrides}
}

// startWithVolume starts a cluster, and attaches a new volume "v" with three replicas whose primary
// is the first server.
func startWithVolume(t *testing.T, size string, spec rig.Spec) *racks {
	t.Helper()
	c := rig.Start(t, spec)
	n1 := c.Servers[0]
	return &racks{c, volume(t, n1, "v", size, "--replicas", "3", "--durability", "flush", "--rack", n1.Rack)}
}

// dial opens two connections to the volume where it was attached. They do not reconnect.
func (r *racks) dial(t *testing.T) *client.Client {
	t.Helper()
	target, err := client.ParseURI(r.uris.TCP)
	testkit.Check(t, err)
	c, err := client.Dial(t.Context(), target, client.Config{Connections: 2})
	testkit.Check(t, err)
	t.Cleanup(c.Abort)
	return c
}

// whole waits until the volume is served and every replica is in sync.
func (r *racks) whole(t *testing.T) time.Duration {
	t.Helper()
	service := api(t, r.Servers[0])
	return testkit.Eventually(t, time.Minute, "every copy counts", func() bool {
		v, err := service.GetVolume(t.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: r.uris.VolumeID()}})
		out := func(m *metapb.Replica) bool { return m.State != metapb.Replica_IN }
		return err == nil && v.Grant.GetOpened() && len(v.Replicas) == len(r.Servers) && !slices.ContainsFunc(v.Replicas, out)
	})
}

// identical compares the images byte by byte. Nothing may be written meanwhile.
func (r *racks) identical(t *testing.T) {
	t.Helper()
	var images []*os.File
	for _, s := range r.Servers {
		f, err := os.Open(filepath.Join(s.Disks[0], "volumes", r.uris.VolumeID(), "head.img"))
		testkit.Check(t, err)
		defer f.Close()
		images = append(images, f)
	}
	want, got := make([]byte, 1<<20), make([]byte, 1<<20)
	for off := int64(0); ; off += int64(len(want)) {
		n, err := images[0].ReadAt(want, off)
		for i, f := range images[1:] {
			if m, _ := f.ReadAt(got, off); !bytes.Equal(want[:n], got[:m]) {
				t.Fatalf("the copy of node n%d differs from that of n1 within the MiB at %d", i+2, off)
			}
		}
		if errors.Is(err, io.EOF) {
			return
		}
	}
}

// wait is how long a request took, and when it was answered.
type wait struct {
	at   time.Time
	took time.Duration
}

type waits []wait

// between returns the 99th percentile and the maximum latency of the requests answered in an
// interval.
func (w waits) between(from, to time.Time) (p99, longest time.Duration) {
	var all []time.Duration
	for _, one := range w {
		if one.at.After(from) && !one.at.After(to) {
			all = append(all, one.took)
		}
	}
	if len(all) == 0 {
		return 0, 0
	}
	slices.Sort(all)
	return all[len(all)*99/100], all[len(all)-1]
}

// first returns when the first request after a moment was answered. Such a request must exist.
func (w waits) first(after time.Time) time.Time {
	var all []time.Time
	for _, one := range w {
		if one.at.After(after) {
			all = append(all, one.at)
		}
	}
	return slices.MinFunc(all, time.Time.Compare)
}

// stream keeps many requests in flight until stop is closed, or one fails.
func (l *load) stream(c *client.Client, random *rand.Rand, depth int, stop <-chan struct{}) (answered waits, err error) {
	pending, done := map[*client.Call]request{}, make(chan *client.Call, depth)
	defer func() { l.giveUp(maps.Values(pending)) }()
	for {
		over := false
		select {
		case <-stop:
			over = true
		default:
		}
		for !over && len(pending) < depth {
			q, call := l.next(random)
			pending[call], call.Done = q, done
			c.Start(call)
		}
		if len(pending) == 0 {
			return answered, nil
		}
		call := <-done
		if call.Err != nil {
			return answered, fmt.Errorf("%s at %d: %w", call.Op, call.Offset, call.Err)
		}
		q, now := pending[call], time.Now()
		delete(pending, call)
		answered = append(answered, wait{now, now.Sub(q.at)})
		l.answered(q)
	}
}

// burden streams over two connections until the returned function is called. No request may fail.
func (l *load) burden(c *client.Client, random *rand.Rand) (stop func() waits) {
	quit, answered := make(chan struct{}), make(chan waits)
	own := rand.New(rand.NewPCG(random.Uint64(), 1))
	go func() {
		all, err := l.stream(c, own, 64, quit)
		if err != nil {
			l.note(err)
		}
		answered <- all
	}()
	return func() waits {
		close(quit)
		return <-answered
	}
}

// trouble is a fault of a replica other than the primary, and its recovery.
type trouble struct {
	name       string
	begin, end func(t *testing.T, s *cluster.Server)
	stays      bool          // the replica is not marked out
	lasts      time.Duration // after it was marked out
	rounds     int
}

func troubles() []trouble {
	signal := func(sig syscall.Signal) func(*testing.T, *cluster.Server) {
		return func(t *testing.T, s *cluster.Server) { testkit.Check(t, s.Signal(sig)) }
	}
	passes := func(*testing.T, *cluster.Server) {}
	brief, rounds := time.Second, scaled(1, 100)
	return []trouble{
		{name: "killed", begin: func(_ *testing.T, s *cluster.Server) { s.Kill() }, end: func(t *testing.T, s *cluster.Server) { ready(t, s) }, lasts: brief, rounds: rounds},
		{name: "frozen", begin: signal(syscall.SIGSTOP), end: signal(syscall.SIGCONT), lasts: time.Duration(scaled(1, 60)) * time.Second, rounds: scaled(1, 10)},
		{name: "cut off", begin: func(t *testing.T, s *cluster.Server) { testkit.Check(t, s.In.Cut()) }, end: func(t *testing.T, s *cluster.Server) { testkit.Check(t, s.In.Heal()) }, lasts: brief, rounds: rounds},
		{name: "its disk is full", begin: stuffAroundImages, end: func(t *testing.T, s *cluster.Server) { testkit.Check(t, os.Remove(ballast(s.Disks[0]))) }, stays: true, lasts: brief, rounds: rounds},
		{name: "each answer 30 ms late", begin: func(t *testing.T, s *cluster.Server) { arm(t, s, `{"point":"link.request","delay":"30ms"}`) }, end: disarm, stays: true, lasts: brief, rounds: rounds},
		{name: "its disk cannot write", begin: func(t *testing.T, s *cluster.Server) { arm(t, s, `{"point":"disk.write","error":"io","count":1}`) }, end: passes, lasts: brief, rounds: rounds},
		{name: "its disk cannot sync", begin: func(t *testing.T, s *cluster.Server) { arm(t, s, `{"point":"disk.sync","error":"io","count":1}`) }, end: passes, lasts: brief, rounds: rounds},
	}
}

func ballast(disk string) string { return filepath.Join(disk, "ballast") }

// stuffAroundImages fills a disk, after allocating the holes that a resync punched into its images.
// Writes to those would need space.
func stuffAroundImages(t *testing.T, s *cluster.Server) {
	t.Helper()
	images, err := filepath.Glob(filepath.Join(s.Disks[0], "volumes", "*", "head.img"))
	testkit.Check(t, err)
	for _, path := range images {
		f, err := os.OpenFile(path, os.O_WRONLY, 0)
		testkit.Check(t, err)
		testkit.Check(t, errors.Join(unix.Fallocate(int(f.Fd()), 0, 0, loadSize), f.Close()))
	}
	stuff(t, s.Disks[0])
}

// stuff fills a disk completely.
func stuff(t *testing.T, disk string) {
	t.Helper()
	f, err := os.Create(ballast(disk))
	testkit.Check(t, err)
	defer func() { testkit.Check(t, f.Close()) }()
	for off, step := int64(0), int64(16*mib); step >= 4096; {
		if err := unix.Fallocate(int(f.Fd()), 0, off, step); errors.Is(err, unix.ENOSPC) {
			step /= 2
		} else if !errors.Is(err, unix.EINTR) {
			testkit.Check(t, err)
			off += step
		}
	}
}

// left counts how often a replica was marked out.
func (r *racks) left() (n int) {
	for _, s := range r.Servers { // any of them may be the primary
		n += strings.Count(s.Log(), "MemberLeft")
	}
	return n
}

// Servers other than the primary fail under load, one at a time. Clients see no error and pause for
// at most one timeout, and the replicas end up identical.
func TestMembersFail(t *testing.T) {
	t.Parallel() // it mostly waits
	if !ownNetwork(t) {
		return
	}
	random := seeded(t)
	spec := partitionable(cluster.Options{}, buffered())
	spec.Flags = []string{"--fault-injection"}
	r := startWithVolume(t, "24MiB", spec)
	l := newLoad(t, "v", r.uris, false)
	l.keeps = true
	conn := connect(t, r.Servers[0], r.uris)
	if err := conn.zero(0, loadSize); err != nil { // a full disk holds up what needs space, and nothing else
		t.Fatal(err)
	}
	testkit.Check(t, conn.Close())
	all := troubles()
	stalls := make([][]time.Duration, len(all))
	for round := 0; ; round++ {
		done := true
		for i, trouble := range all {
			if round >= trouble.rounds {
				continue
			}
			done = false
			victim := r.Servers[1+(round+i)%2]
			t.Run(fmt.Sprintf("%d/%s %s", round, victim.Node, trouble.name), func(t *testing.T) {
				stalls[i] = append(stalls[i], r.endure(t, l, random, victim, trouble))
			})
			if t.Failed() {
				return
			}
		}
		if done {
			break
		}
	}
	for i, trouble := range all {
		if len(stalls[i]) == 0 { // -run asked for others
			continue
		}
		slices.Sort(stalls[i])
		t.Logf("%s: %d rounds, longest answer: median %v, worst %v", trouble.name, len(stalls[i]), stalls[i][len(stalls[i])/2], slices.Max(stalls[i]))
	}
}

// When a process that is both the Raft leader and a replica is killed, the volume's clients wait at
// most until the next leader is elected.
func TestLeaderAndMemberKilled(t *testing.T) {
	t.Parallel() // it mostly waits until three servers vote
	random := seeded(t)
	r := startWithVolume(t, "24MiB", rig.Spec{})
	first, killed := r.Servers[0], troubles()[0]
	l := newLoad(t, "v", r.uris, false)
	for round := range scaled(1, 20) {
		var victim *cluster.Server
		testkit.Eventually(t, time.Minute, "another than the load's server leads, and all vote", func() bool {
			if victim = r.leader(t); victim == first { // a graceful stop hands over
				testkit.Check(t, first.Stop())
				ready(t, first)
			}
			return victim != first
		})
		testkit.Check(t, connect(t, first, r.uris).zero(0, loadGrain)) // allocates all replicas
		r.whole(t)
		if primary, _ := r.primary(t); primary == victim {
			cli(t, first, "volume", "move", "v", "--to", first.Node)
		}
		t.Run(fmt.Sprintf("%d/%s", round, victim.Node), func(t *testing.T) { r.endure(t, l, random, victim, killed) })
	}
}

// leader waits until the cluster survives the loss of a server, and returns the Raft leader.
func (r *racks) leader(t *testing.T) (leader *cluster.Server) {
	t.Helper()
	r.AwaitVoters(t)
	testkit.Eventually(t, time.Minute, "a server leads", func() bool {
		s := statusOf(t, r.Servers[0])
		i := slices.IndexFunc(r.Servers, func(one *cluster.Server) bool { return one.Node == s.Leader })
		if i < 0 {
			return false
		}
		leader = r.Servers[i]
		return true
	})
	return leader
}

// suffer injects a fault into a replica. It returns when the fault ended and when all replicas were
// in sync again.
func (r *racks) suffer(t *testing.T, victim *cluster.Server, trouble trouble) (ended, whole time.Time) {
	t.Helper()
	before := r.left()
	trouble.begin(t, victim)
	if !trouble.stays {
		testkit.Eventually(t, time.Minute, "the member is taken out", func() bool { return r.left() > before })
	}
	<-time.After(trouble.lasts) // it misses something
	trouble.end(t, victim)
	ended = time.Now()
	r.whole(t)
	if trouble.stays && r.left() > before {
		t.Errorf("the member was taken out")
	}
	return ended, time.Now()
}

// longestPause is three times the documented bound, because the machine may be busy.
const longestPause = 3 * 2500 * time.Millisecond

// endure injects a fault into a replica of a volume under load, and returns the maximum latency.
func (r *racks) endure(t *testing.T, l *load, random *rand.Rand, victim *cluster.Server, trouble trouble) time.Duration {
	stop := l.burden(r.dial(t), random)
	<-time.After(300 * time.Millisecond) // let the load start
	ended, whole := r.suffer(t, victim, trouble)
	<-time.After(300 * time.Millisecond)
	all := stop()
	_, longest := all.between(time.Time{}, time.Now())
	catching, _ := all.between(ended, whole)
	equal, _ := all.between(whole, time.Now())
	t.Logf("longest answer %v, equal again after %v; 99 %% are answered within %v while it catches up, and %v then; %d requests so far",
		longest, whole.Sub(ended), catching, equal, l.acked)
	if longest > longestPause {
		t.Errorf("an answer took %v", longest)
	}
	l.settle(t, r.Servers[0], 0)
	r.identical(t)
	return longest
}

// B156: a resync transfers little more than the replica missed, even if the primary that tracked the
// missed writes is gone. It transfers almost nothing to a replica that missed nothing.
func TestCatchUpTraffic(t *testing.T) {
	total, missed := int64(scaled(64, 4096))<<20, int64(scaled(8, 64))<<20
	r := startWithVolume(t, fmt.Sprintf("%dMiB", 2*total>>20), rig.Spec{})
	primary, member := r.Servers[0], r.Servers[2]
	fillWith := func(seed byte, from, length int64) {
		conn := connect(t, primary, r.uris)
		defer conn.Close()
		p := make([]byte, 1<<20)
		for off := from; off < from+length; off += int64(len(p)) {
			rand.NewChaCha8([32]byte{seed, byte(off >> 20), byte(off >> 28)}).Read(p)
			testkit.Check(t, conn.write(off, p))
		}
		testkit.Check(t, conn.flush())
	}
	fillWith(1, 0, total)
	for _, step := range []struct {
		name   string
		missed int64
		forget bool
	}{{"nothing missed", 0, false}, {"overwritten meanwhile", missed, false}, {"and the primary restarted", missed, true}} {
		before := r.left()
		member.Kill()
		testkit.Eventually(t, time.Minute, "the member is taken out", func() bool { return r.left() > before })
		fillWith(byte(len(step.name)), total/2, step.missed)
		if step.forget {
			primary.Kill()
			ready(t, primary)
			connect(t, primary, r.uris).Close() // opens the volume
		}
		ready(t, member)
		took := r.whole(t)
		moved := int64(metric(t, member, "gabion_replica_received_bytes_total", `side="served"`))
		t.Logf("%s: %.1f MiB travelled for %d MiB of %d that were missed, within %v", step.name, float64(moved)/(1<<20), step.missed>>20, total>>20, took)
		if allowed := step.missed*5/4 + 1<<20; moved > allowed {
			t.Errorf("%s: %d bytes travelled, allowed are %d", step.name, moved, allowed)
		}
		r.identical(t)
	}
}

// Servers that hold three replicas of a hundred volumes, all open and written, still use little
// memory.
func TestMemoryOfHundredVolumes(t *testing.T) {
	const volumes, writes = 100, 8
	r := startWithVolume(t, "24MiB", rig.Spec{})
	createMany(t, r.Servers[0], volumes, 3)
	random := seeded(t)
	for i := range volumes {
		u, err := r.Servers[0].Attach(t.Context(), fmt.Sprintf("v%04d", i))
		testkit.Check(t, err)
		serving := slices.IndexFunc(r.Servers, func(s *cluster.Server) bool { return strings.Contains(u.TCP, fmt.Sprintf(":%d/", s.Ports.NBD)) })
		conn := connect(t, r.Servers[serving], u)
		for range writes {
			testkit.Check(t, conn.write(random.Int64N(1<<18)*4096, noise(1, 0, 4096)))
		}
		testkit.Check(t, conn.flush())
	}
	for _, s := range r.Servers {
		n, err := cluster.RSS(s.PID())
		testkit.Check(t, err)
		t.Logf("%s: %.1f MiB resident with %d open volumes (goal 128)", s.Node, float64(n)/mib, volumes)
		if n > 2*128*mib {
			t.Errorf("%s has %d bytes resident", s.Node, n)
		}
	}
}
