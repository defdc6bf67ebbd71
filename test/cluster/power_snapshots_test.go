package cluster_test

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// snapshotCuts has the steps of TestPowerWithSnapshots. Each acts on all volumes at once, because a
// boot takes long.
type snapshotCuts struct {
	*rig.Cluster
	emulated *cluster.Server
	random   *rand.Rand
	volumes  []*tenant
	sets     [][]*knownSnapshot // the acknowledged snapshots, oldest first; a set has one per volume
	named    int                // snapshots so far
	took     time.Duration      // to take the last set
}

// knownSnapshot is a snapshot with the content that it must have.
type knownSnapshot struct {
	name    string
	source  *tenant
	content []byte
	uris    cluster.URIs // once it is attached
}

// addVolume creates a volume and fills it, so that every first overwrite has a block to save.
func (p *snapshotCuts) addVolume(t *testing.T, name string, on ...*cluster.Server) {
	t.Helper()
	u := volume(t, on[0], name, "24MiB", "--replicas", fmt.Sprint(len(on)), "--durability", "flush", "--rack", on[0].Rack)
	v := &tenant{racks: &racks{p.Cluster, u}, load: newLoad(t, name, u, false), replicas: on}
	v.open(t)
	data := make([]byte, mib)
	for off := int64(0); off < loadSize; off += mib {
		w := v.load.log.Write(off, mib, false)
		w.Fill(data)
		_, err := v.client.WriteAt(data, off)
		testkit.Check(t, err)
		w.Acked()
	}
	p.AwaitInSync(t, name, len(on))
	p.volumes = append(p.volumes, v)
}

func (p *snapshotCuts) cutWhileSaving(t *testing.T) {
	p.take(t, p.nextSet(t))
	p.cutPower(t, p.startLoad(t))
	p.verify(t, "while blocks were saved")
}

// cutAfterTaking leaves the last writes unflushed: only the snapshot makes them durable.
func (p *snapshotCuts) cutAfterTaking(t *testing.T) {
	p.startLoad(t)()
	p.take(t, p.nextSet(t))
	p.cutPower(t, func() {})
	p.verify(t, "just after a snapshot")
}

// cutWhileTaking flushes first, so that the content is the same whichever attempt succeeds.
func (p *snapshotCuts) cutWhileTaking(t *testing.T) {
	p.startLoad(t)()
	for _, v := range p.volumes {
		testkit.Check(t, v.flush())
	}
	set := p.nextSet(t)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	commands := p.request(ctx, set)
	p.pauseUpTo(p.took)
	p.cutPower(t, func() {
		cancel()
		_ = commands.Wait() // take repeats them
	})
	p.take(t, set)
	p.verify(t, "while a snapshot was taken")
}

// cutWhileDeleting deletes the last set but one, whose saved blocks the older snapshots need.
func (p *snapshotCuts) cutWhileDeleting(t *testing.T) {
	n := len(p.sets) - 2
	for _, s := range p.sets[n] {
		cli(t, p.Servers[0], "detach", s.name)
	}
	removals := func() int { return strings.Count(p.emulated.Log(), "removed a deleted volume's files") }
	stop, before := p.startLoad(t), removals()
	for _, s := range p.sets[n] {
		cli(t, p.Servers[0], "snapshot", "delete", s.name)
	}
	p.sets = slices.Delete(p.sets, n, n+1)
	testkit.Eventually(t, time.Minute, "the VM removes a snapshot", func() bool { return removals() > before })
	p.pauseUpTo(1500 * time.Millisecond) // the merge of its log starts within a second
	p.cutPower(t, stop)
	p.verify(t, "while a snapshot was deleted")
}

func (p *snapshotCuts) pauseUpTo(limit time.Duration) {
	<-time.After(time.Duration(p.random.Int64N(int64(limit))))
}

// startLoad returns when each volume has answered some requests. They overwrite about a tenth of it,
// so most further writes still save blocks.
func (p *snapshotCuts) startLoad(t *testing.T) (stop func()) {
	t.Helper()
	const requests = 100
	var stops []func()
	var goals []int
	for _, v := range p.volumes {
		v.idle = false
		goals = append(goals, v.load.acked+requests)
		stops = append(stops, v.use(t, p.random, 0))
	}
	for n, v := range p.volumes {
		testkit.Eventually(t, time.Minute, v.load.name+" answers requests", func() bool {
			v.load.mu.Lock()
			defer v.load.mu.Unlock()
			return v.load.acked >= goals[n]
		})
	}
	return func() {
		for _, stop := range stops {
			stop()
		}
	}
}

// nextSet reads the volumes, which must stay unchanged until the set is taken.
func (p *snapshotCuts) nextSet(t *testing.T) (set []*knownSnapshot) {
	t.Helper()
	for _, v := range p.volumes {
		p.named++
		s := &knownSnapshot{name: fmt.Sprint(v.load.name, "-", p.named), source: v, content: readLoadVolume(t, v.client)}
		v.load.judge(t, bytes.NewReader(s.content), p.named)
		v.idle = true // its dirty bits may be cleared, so a power cut need not raise its cache epoch
		set = append(set, s)
	}
	return set
}

func (p *snapshotCuts) request(ctx context.Context, set []*knownSnapshot) *errgroup.Group {
	var commands errgroup.Group
	for _, s := range set {
		commands.Go(func() error {
			_, err := p.Servers[0].CLI(ctx, "snapshot", "create", s.source.load.name, s.name)
			return err
		})
	}
	return &commands
}

func (p *snapshotCuts) take(t *testing.T, set []*knownSnapshot) {
	t.Helper()
	began := time.Now()
	testkit.Check(t, p.request(t.Context(), set).Wait())
	p.sets, p.took = append(p.sets, set), time.Since(began)
}

// cutPower restarts all machines, stops the work that the cut interrupted, and verifies the volumes.
func (p *snapshotCuts) cutPower(t *testing.T, stop func()) {
	t.Helper()
	o := outage{unplugged: p.Servers, at: time.Now()}
	o.strike(t)
	o.pass(t, p.random)
	stop()
	for _, v := range p.volumes {
		v.marked = o.at
		v.judge(t, o)
		p.AwaitInSync(t, v.load.name, len(v.replicas))
	}
}

// verify reads every snapshot as a client.
func (p *snapshotCuts) verify(t *testing.T, when string) {
	t.Helper()
	all := slices.Concat(p.sets...)
	t.Logf("the power was cut %s; reading %d snapshots, of which the last took %v", when, len(all), p.took)
	for _, s := range all {
		if s.uris.TCP == "" {
			var err error
			s.uris, err = p.Servers[0].Attach(t.Context(), s.name, "--read-only")
			testkit.Check(t, err)
		}
		c := p.Follow(t, s.uris)
		s.compare(t, readLoadVolume(t, c), "for a client")
		p.AwaitInSync(t, s.name, len(s.source.replicas))
		c.Abort()
	}
}

// verifyDisks reads every replica of every snapshot from its files.
func (p *snapshotCuts) verifyDisks(t *testing.T) {
	t.Helper()
	for _, s := range slices.Concat(p.sets...) {
		for _, server := range s.source.replicas {
			got := make([]byte, loadSize)
			testkit.Check(t, rig.ReadReplica(server.Disks[0], s.uris.VolumeID(), got, 0))
			s.compare(t, got, "on the disk of "+server.Node)
		}
	}
}

func (s *knownSnapshot) compare(t *testing.T, got []byte, where string) {
	t.Helper()
	for off := 0; off < loadSize; off += loadGrain {
		if !bytes.Equal(got[off:][:loadGrain], s.content[off:][:loadGrain]) {
			t.Fatalf("snapshot %s has a wrong block at %d %s", s.name, off, where)
		}
	}
}

func readLoadVolume(t *testing.T, c *client.Client) []byte {
	t.Helper()
	content := make([]byte, loadSize)
	for off := int64(0); off < loadSize; off += mib {
		_, err := c.ReadAt(content[off:][:mib], off)
		testkit.Check(t, err)
	}
	return content
}
