package sim

import (
	"encoding/binary"
	"errors"
	"flag"
	"fmt"
	"os"
	"slices"
	"testing"
	"testing/cryptotest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/test/checker"
)

var traceFlag = flag.Bool("tell", false, "print the whole trace")

// latest is the run that started last. Runs never overlap, because they replace crypto/rand.
var latest *world

// switches are shared by all servers of a run.
type switches struct {
	parseLate   bool // breaks a rule: a reader that was held up parses all the same
	sharedDisks bool // primaries are told that other volumes use their disks
	tightMemory bool // each connection has a buffer for only one read

	earlyCheckpoints bool  // most checkpoints come long before they are due
	checksumCache    int64 // of each disk, in bytes; 0: the default

	backup *target // of the live restore, if there is one
}

// setup configures a run.
type setup struct {
	nodes        int   // 0: one per replica
	racks        int   // that the nodes are dealt to in turn; 0: one per node
	disks        int   // of each node
	unequal      bool  // the disks have random sizes, types and ballast
	scatter      bool  // extent groups are placed on different sets of disks
	mixed        bool  // every other disk has no reflink
	replicas     int   // replicas of the volume; 0: 1
	moves        bool  // clients fail over to an in-sync node when the primary is unreachable
	size         int64 // of the volume, bytes
	writeThrough bool
	errorOnFull  bool
	direct       bool // O_DIRECT disks
	relayed      bool // clients are plain ones behind a relay, not devices
	patient      bool // devices have one socket and no request timeout
	shared       bool // attachments are shared, so several consumers can write
	unchecked    bool // the policy has checksums off
	rots         bool // faults damage the data of one node
	tinyCache    bool // each disk caches as few checksums as it can
	restless     bool // checkpoints come early
	restores     bool // the volume is a live restore
	sockets      int
	timeout      time.Duration
}

// The smallest geometry: a dirty bit covers one block, an extent 256 KiB, an extent group 4 MiB.
var geometry = block.Geometry{ExtentSize: block.MinExtentSize}

const (
	blockSize = 4096
	groupSize = block.MinExtentSize * block.ExtentsPerGroup
	grain     = 512 // of the log: a power cut tears blocks into sectors
)

// sim is a cluster, one of its volumes, and that volume's expected contents.
type sim struct {
	*world
	setup
	control *controlPlane
	net     *network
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
	w.aloud, latest = *traceFlag, w
	s := &sim{world: w, setup: c, control: newControlPlane(w), net: newNetwork(w), epochKnown: 1, switches: &switches{earlyCheckpoints: c.restless}}
	if c.tinyCache {
		s.switches.checksumCache = 1
	}
	s.disks, s.replicas = max(s.disks, 1), max(s.replicas, 1)
	s.nodes = max(s.nodes, s.replicas)
	if s.patient = s.patient && !s.relayed; s.patient {
		s.sockets, s.timeout = 1, time.Second // the driver's timer only resends what a closed socket has left
	}
	if s.sockets == 0 {
		s.sockets = 4
	}
	if s.timeout == 0 {
		s.timeout = 3 * time.Second
	}
	if s.size == 0 {
		s.size = 2 * groupSize
	}
	cluster := block.ClusterID{UUID: block.NewUUID()}
	for range s.nodes {
		s.addNode(t, cluster)
	}
	s.control.scatter, s.control.fenced, s.control.ordering = s.scatter, s.net.taken, s.net.noteOrders
	s.control.judge = func(before, after *metadata.View) error {
		s.net.noteCommand(before, after)
		return errors.Join(s.net.judgeEpochs(before, after), s.net.judgeMoves(before, after), judgeWriteThrough(before, after))
	}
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

// addNode adds a node whose server has not started.
func (s *sim) addNode(t *testing.T, cluster block.ClusterID) {
	h := newHost(s.world, len(s.net.servers), func() string { return stateDir(t) })
	for range s.disks {
		if s.unequal {
			h.install(randomModel(s.rand))
		} else {
			h.install(model{capacity: diskCapacity})
		}
	}
	for i, d := range h.disks {
		d.noReflink = s.mixed && (h.number+i)%2 == 0
	}
	if s.direct {
		h.mode = image.Direct
	}
	o := newServer(s.control, s.net, h, cluster, geometry)
	o.switches = s.switches
	if s.racks > 0 {
		o.rack = fmt.Sprintf("rack-%d", 1+h.number%s.racks)
	}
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
	s.last = func() string { return fmt.Sprintf("%+v\n%s", o.status(), o.describeLayout()) }
	o.log = checker.New(o.id, grain, false) // durability can change; see judgeWriteThrough
	if s.restores {
		o.beginFill()
	}
	return &o
}

// must applies a command at once.
func (s *sim) must(kind string, cmd *metapb.Command) metadata.Result {
	s.t.Helper()
	r := s.control.apply(kind, cmd)
	if r.Err != nil {
		s.failf("%s: %v", kind, r.Err)
	}
	return r
}

// policy returns the policy of a new volume.
func (s *sim) policy() *metapb.Policy {
	p := &metapb.Policy{
		Replicas: uint32(s.replicas), Spread: metapb.Policy_RACK, Access: metapb.Policy_CLUSTER, BlockSize: blockSize,
		Durability: metapb.Policy_FLUSH, OnFull: metapb.Policy_WAIT,
	}
	if s.writeThrough {
		p.Durability = metapb.Policy_WRITE_THROUGH
	}
	if s.unchecked {
		p.Checksums = new(bool)
	}
	if s.errorOnFull {
		p.OnFull = metapb.Policy_ERROR
	}
	return p
}

func (s *sim) create(name string) block.VolumeID {
	s.t.Helper()
	id := block.VolumeID{UUID: block.NewUUID()}
	c := &metapb.CreateVolume{Id: id.String(), Name: name, Size: s.size, Policy: s.policy()}
	if s.restores {
		c.Load = &metapb.Load{Target: "default", Backup: "backup", Live: true}
	}
	s.must("create", &metapb.Command{Kind: &metapb.Command_CreateVolume{CreateVolume: c}})
	return id
}

func (s *sim) view() *metadata.View    { return s.control.state.View() }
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
	r := s.control.apply("attach", &metapb.Command{Kind: &metapb.Command_AttachVolume{AttachVolume: &metapb.AttachVolume{
		Attachment: &metapb.Attachment{
			Id: block.NewUUID().String(), VolumeId: s.id.String(), Node: node, Token: token, ReadOnly: s.volume().GetSnapshot(), Shared: s.shared,
		},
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
	if d.name.patient = s.patient; s.relayed {
		d.name.relayed, d.want, d.relay = true, 1, newRelay(d)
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
	return s.control.apply("detach", &metapb.Command{Kind: &metapb.Command_DetachVolume{DetachVolume: &metapb.DetachVolume{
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
	return s.control.apply("resize", &metapb.Command{Kind: &metapb.Command_ResizeVolume{ResizeVolume: &metapb.ResizeVolume{
		Id: s.id.String(), Size: size,
	}}}).Err
}
