package sim

import (
	"encoding/binary"
	"flag"
	"fmt"
	"os"
	"slices"
	"testing"
	"testing/cryptotest"
	"time"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/test/checker"
)

var traceFlag = flag.Bool("tell", false, "print the whole trace")

// switches break a rule of a simulated component, to check that a run then fails.
type switches struct {
	parseLate bool // a reader that was held up parses all the same
}

// setup configures a run.
type setup struct {
	nodes        int   // each in its own rack; 0: one per replica
	disks        int   // of each node
	copies       int   // replicas of the volume; 0: 1
	moves        bool  // clients fail over to an in-sync node when the primary is unreachable
	size         int64 // of the volume, bytes
	writeThrough bool
	errorOnFull  bool
	direct       bool // O_DIRECT disks
	relayed      bool // clients are plain ones behind a relay, not devices
	sockets      int
	timeout      time.Duration
}

// The smallest geometry: a dirty bit covers one block, an extent 256 KiB, an extent group 4 MiB.
var geometry = block.Geometry{ExtentSize: block.MinExtentSize}

const (
	blockSize = 4096
	runSize   = block.MinExtentSize * block.ExtentsPerRun
	grain     = 512 // of the log: a power cut tears blocks into sectors
)

// sim is a cluster, one of its volumes, and that volume's expected contents.
type sim struct {
	*world
	setup
	cell *cell
	net  *network
	// The first node: here clients are served first, and a volume stays where it is served.
	host   *host
	server *server
	id     block.VolumeID
	log    *checker.Log

	// turned overrides the server that clients connect to; nil means the holder of the grant.
	turned     *server
	epochKnown block.CacheEpoch // to the clients
	switches   *switches
}

// start creates a cluster with a running server and a volume.
func start(t *testing.T, seed uint64, c setup) *sim {
	t.Helper()
	cryptotest.SetGlobalRandom(t, seed)
	w := newWorld(t, seed)
	w.aloud = *traceFlag
	s := &sim{world: w, setup: c, cell: newCell(w), net: newNetwork(w), epochKnown: 1, switches: &switches{}}
	s.disks, s.copies = max(s.disks, 1), max(s.copies, 1)
	s.nodes = max(s.nodes, s.copies)
	if s.sockets == 0 {
		s.sockets = 4
	}
	if s.timeout == 0 {
		s.timeout = 3 * time.Second
	}
	if s.size == 0 {
		s.size = 2 * runSize
	}
	cluster := block.ClusterID{UUID: block.NewUUID()}
	for n := range s.nodes {
		h := newHost(w, n, func() string { return stateDir(t) })
		for range s.disks {
			h.install(model{capacity: diskCapacity})
		}
		if s.direct {
			h.mode = image.Direct
		}
		o := newServer(s.cell, s.net, h, cluster, geometry)
		o.switches, o.level = s.switches, metadata.LevelCuts
	}
	s.cell.judge, s.cell.fenced = s.net.judgeEpochs, s.net.taken
	s.server = s.net.servers[0]
	s.host = s.server.host
	s.must("init", &metapb.Command{Kind: &metapb.Command_InitCluster{InitCluster: &metapb.InitCluster{
		ClusterId: cluster.String(), ExtentSize: geometry.ExtentSize, DefaultReplicas: 1,
	}}})
	for _, o := range s.net.servers {
		o.start()
	}
	s.until("the servers are registered", func() bool { return len(s.view().Nodes()) == s.nodes })
	return s.another("data")
}

// stateDir returns a directory for a store's state, in memory if possible: its syncs are real.
func stateDir(t *testing.T) string {
	const shm = "/dev/shm"
	if _, err := os.Stat(shm); err != nil {
		return t.TempDir()
	}
	dir, err := os.MkdirTemp(shm, "gabion-sim-")
	if err != nil {
		return t.TempDir()
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	return dir
}

// another returns a sim for a separate volume in the same cluster.
func (s *sim) another(name string) *sim {
	s.t.Helper()
	o := *s
	o.id, o.epochKnown = s.create(name), 1
	s.last = func() string { return fmt.Sprintf("%+v", o.status()) }
	o.log = checker.New(o.id, grain, s.writeThrough)
	return &o
}

// must applies a command at once.
func (s *sim) must(kind string, cmd *metapb.Command) metadata.Result {
	s.t.Helper()
	r := s.cell.apply(kind, cmd)
	if r.Err != nil {
		s.failf("%s: %v", kind, r.Err)
	}
	return r
}

func (s *sim) create(name string) block.VolumeID {
	s.t.Helper()
	p := &metapb.Policy{
		Replicas: uint32(s.copies), Spread: metapb.Policy_RACK, Access: metapb.Policy_CLUSTER, BlockSize: blockSize,
		Durability: metapb.Policy_FLUSH, OnFull: metapb.Policy_WAIT,
	}
	if s.writeThrough {
		p.Durability = metapb.Policy_WRITE_THROUGH
	}
	if s.errorOnFull {
		p.OnFull = metapb.Policy_ERROR
	}
	id := block.VolumeID{UUID: block.NewUUID()}
	s.must("create", &metapb.Command{Kind: &metapb.Command_CreateVolume{CreateVolume: &metapb.CreateVolume{
		Id: id.String(), Name: name, Size: s.size, Policy: p,
	}}})
	return id
}

func (s *sim) view() *metadata.View    { return s.cell.state.View() }
func (s *sim) volume() *metapb.Volume  { return s.view().Volume(s.id) }
func (s *sim) epoch() block.CacheEpoch { return block.CacheEpoch(s.volume().GetCacheEpoch()) }
func (s *sim) disk(n int) *disk        { return s.host.disks[n] }

// primary is the server that holds the volume's grant; the first one if there is none yet.
func (s *sim) primary() *server {
	if g := s.view().Grant(s.id); g.GetNode() != "" {
		return s.net.named(g.GetNode())
	}
	return s.server
}

// turnTo is the server that clients connect to.
func (s *sim) turnTo() *server {
	p := s.primary()
	if t := s.turned; t != nil && t != p && t.up {
		return t
	}
	s.turned = nil
	if !s.moves || p.up || s.now-p.ended < time.Second {
		return p
	}
	for _, o := range s.net.servers {
		if o.up && slices.ContainsFunc(o.host.disks, s.isIn) {
			return o
		}
	}
	return p
}

// learn tells the clients the cache epoch. After a rise, unflushed writes may have been lost.
func (s *sim) learn() {
	if e := s.epoch(); e > s.epochKnown {
		s.tracef("clients know of cache epoch %d", e)
		s.epochKnown = e
		s.log.Lost()
	}
}

// attach attaches a consumer, or returns the state machine's refusal.
func (s *sim) attach(node string) (*metapb.Attachment, error) {
	token := make([]byte, 32)
	binary.LittleEndian.PutUint64(token, s.rand.Uint64())
	r := s.cell.apply("attach", &metapb.Command{Kind: &metapb.Command_AttachVolume{AttachVolume: &metapb.AttachVolume{
		Attachment: &metapb.Attachment{Id: block.NewUUID().String(), VolumeId: s.id.String(), Node: node, Token: token, ReadOnly: s.volume().GetSnapshot()},
	}}})
	a, _ := r.Value.(*metapb.Attachment)
	return a, r.Err
}

// stage makes a device of an attachment, as the node plugin does: it learns the cache epoch first.
func (s *sim) stage(a *metapb.Attachment) *device {
	s.learn()
	d := &device{
		world: s.world, primary: s.turnTo, log: s.log, node: a.Node, want: s.sockets, timeout: s.timeout,
		name: name{volume: s.id, digest: digestOf(a.Token), epoch: s.epoch()},
	}
	if s.relayed {
		d.name.relayed, d.want = true, 1
	}
	d.connect()
	return d
}

// device attaches a consumer and waits for its session.
func (s *sim) device(node string) *device {
	s.t.Helper()
	a, err := s.attach(node)
	if err != nil {
		s.failf("attach: %v", err)
	}
	d := s.stage(a)
	s.connected(d)
	return d
}

// connected waits until all of a device's sockets are ready.
func (s *sim) connected(d *device) {
	s.t.Helper()
	s.until("the device is connected", func() bool {
		for _, c := range d.socks {
			if !c.ready {
				return false
			}
		}
		return len(d.socks) > 0
	})
}

// detach asks for a detach and does not wait.
func (s *sim) detach(attachment string) metadata.Result {
	return s.cell.apply("detach", &metapb.Command{Kind: &metapb.Command_DetachVolume{DetachVolume: &metapb.DetachVolume{
		VolumeId: s.id.String(), AttachmentId: attachment,
	}}})
}

func (s *sim) attached(attachment string) bool {
	for _, a := range s.view().Attachments(s.id) {
		if a.Id == attachment {
			return true
		}
	}
	return false
}

// resize asks for a growth and does not wait.
func (s *sim) resize(size int64) error {
	return s.cell.apply("resize", &metapb.Command{Kind: &metapb.Command_ResizeVolume{ResizeVolume: &metapb.ResizeVolume{
		Id: s.id.String(), Size: size,
	}}}).Err
}
