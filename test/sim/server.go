package sim

import (
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// server is one node's server process, across restarts. It does with events the work that
// primary.Manager does with goroutines.
type server struct {
	*world
	control  *controlPlane
	net      *network
	host     *host
	node     string
	rack     string
	cluster  block.ClusterID
	geometry block.Geometry
	switches *switches

	up      bool
	began   time.Duration // when it came up last
	ended   time.Duration // when it went down last
	life    int           // process number; events for an older process are dropped
	process block.UUID
	frozen  bool
	blind   bool             // the metadata service is out of reach
	unseen  []block.VolumeID // changed meanwhile
	thaw    []func()         // events that arrived while it was stopped

	volumes []*volume // open or opening
	conns   []*conn   // that it knows
	links   []*link   // to remote replicas
}

// newServer adds a node to the cluster, in its own rack.
func newServer(c *controlPlane, n *network, h *host, cluster block.ClusterID, g block.Geometry) *server {
	number := len(n.servers) + 1
	s := &server{
		world: c.world, control: c, net: n, host: h, cluster: cluster, geometry: g,
		node: fmt.Sprintf("storage-%d", number), rack: fmt.Sprintf("rack-%d", number),
	}
	h.server = s
	n.servers = append(n.servers, s)
	c.watch = append(c.watch, func(id block.VolumeID) {
		if s.blind {
			s.unseen = append(s.unseen, id)
			return
		}
		delay := c.between(time.Millisecond, 50*time.Millisecond)
		if c.chance(c.trouble) {
			delay = c.between(0, 5*time.Second)
		}
		life := s.life
		c.after(delay, func() { s.post(life, func() { s.changed(id) }) })
	})
	return s
}

// consult reads a volume's map, linearizably or not at all.
func (s *server) consult(kind string, id block.VolumeID, done func(core.Map, error)) {
	if s.blind {
		s.after(s.between(time.Millisecond, time.Second), func() { done(core.Map{}, errNoLeader) })
		return
	}
	s.control.read(kind, id, done)
}

// propose submits a command.
func (s *server) propose(kind string, cmd *metapb.Command, done func(metadata.Result, error)) {
	if s.blind {
		s.after(s.between(time.Millisecond, time.Second), func() { done(metadata.Result{}, errNoLeader) })
		return
	}
	s.control.submit(kind, cmd, done)
}

// loseSight partitions a server from the metadata service.
func (s *server) loseSight() {
	s.tracef("server %s: does not reach the metadata service", s.node)
	s.blind = true
}

func (s *server) seeAgain() {
	list := s.unseen
	s.blind, s.unseen = false, nil
	life := s.life
	for _, id := range list {
		s.after(s.between(time.Millisecond, 50*time.Millisecond), func() { s.post(life, func() { s.changed(id) }) })
	}
}

// post delivers an event to the process numbered life, unless it has exited. A stopped process
// receives it on resuming.
func (s *server) post(life int, f func()) {
	switch {
	case life != s.life || !s.up:
	case s.frozen:
		s.thaw = append(s.thaw, func() { s.post(life, f) })
	default:
		f()
	}
}

// later is an event of the server's own.
func (s *server) later(d time.Duration, f func()) {
	life := s.life
	s.after(d, func() { s.post(life, f) })
}

// start starts a process: it opens the disks and registers; then it serves.
func (s *server) start() {
	if s.up {
		return
	}
	s.up, s.process, s.host.off, s.began = true, block.NewUUID(), false, s.now
	s.tracef("server %s: start, life %d", s.node, s.life)
	for _, d := range s.host.disks {
		if err := d.open(s.cluster, s.geometry, s.process); err != nil {
			s.tracef("disk %d: cannot be opened: %s", d.n, outcome(err))
			s.reopen(d)
		}
		if s.host.dead { // struck while it started
			return
		}
	}
	s.control.hear(s)
	s.register()
	s.later(reportEvery, s.report)
	s.keepCheckpointing()
	s.tick()
}

// reportEvery is the pause between two reports of a node.
const reportEvery = 5 * time.Second

// report is the heartbeat. It registers again if a delayed registration has replaced this
// process's. Until then the process gets no grants, and its disks no new data.
func (s *server) report() {
	s.control.hear(s)
	v, now := s.control.state.View(), s.registration()
	if n := v.Node(s.node); n != nil && (n.Process != s.process.String() || slices.ContainsFunc(now.Disks, func(d *metapb.Disk) bool {
		old := v.Disk(diskID(d.Id))
		return old.GetState() != d.State || old.ReportedType != d.ReportedType || old.Lost && d.State != metapb.Disk_FAILED ||
			placement.AboveHighWater(old) != placement.AboveHighWater(d)
	})) {
		s.register()
	}
	if s.chance(20) {
		s.later(s.between(0, reportEvery), s.collect)
	}
	s.later(reportEvery, s.report)
}

// registration describes the server and its disks to the metadata service.
func (s *server) registration() *metapb.PutNode {
	cmd := &metapb.PutNode{Node: &metapb.Node{Name: s.node, Rack: s.rack, Process: s.process.String(), FeatureLevel: metadata.Level}}
	for _, d := range s.host.disks {
		if d.store != nil {
			cmd.Disks = append(cmd.Disks, d.report())
		}
	}
	return cmd
}

func (s *server) register() {
	life := s.life
	s.propose("register", &metapb.Command{Kind: &metapb.Command_PutNode{PutNode: s.registration()}}, func(_ metadata.Result, err error) {
		s.post(life, func() {
			if err != nil {
				s.later(200*time.Millisecond, s.register)
				return
			}
			for _, v := range s.control.state.View().Volumes(metadata.Position{}, 0) {
				s.changed(volumeID(v.Id))
			}
		})
	})
}

// tick is the manager's ticker.
func (s *server) tick() {
	for _, v := range slices.Clone(s.volumes) {
		v.tick()
	}
	s.later(200*time.Millisecond, s.tick)
}

// reopen tries until an ended instance has a successor.
func (s *server) reopen(d *disk) {
	s.later(reopenAfter, func() {
		if d.broken { // keep the attempts out of the trace
			s.reopen(d)
			return
		}
		d.close()
		if err := d.open(s.cluster, s.geometry, s.process); err != nil {
			s.tracef("disk %d: cannot be opened again: %s", d.n, outcome(err))
			if !s.host.dead {
				s.reopen(d)
			}
			return
		}
		s.register()
		s.allCores(func(c *core.Core) { c.DiskChanged(d.id) })
	})
}

// addDisk installs a disk. A running server opens it without a restart.
func (s *server) addDisk(m model) *disk {
	d := s.host.install(m)
	s.tracef("disk %d: added", d.n)
	if s.up {
		s.reopen(d)
	}
	return d
}

// kill ends the process at once. The kernel keeps what it wrote and closes its connections.
func (s *server) kill() {
	s.end("kill")
	s.host.endProcess()
}

// cutPower ends the process and the host.
func (s *server) cutPower() {
	s.end("power")
	s.host.powerOff()
}

func (s *server) end(how string) {
	if s.up {
		s.tracef("server %s: %s, life %d", s.node, how, s.life)
	}
	for _, l := range s.links {
		l.expire()
	}
	s.up, s.frozen, s.thaw, s.volumes, s.links = false, false, nil, nil, nil
	s.life++
	s.ended = s.now
	for _, c := range s.conns {
		c.serverGone(how == "kill")
	}
	s.conns = nil
}

// stop suspends the process for d, like SIGSTOP, while the kernel keeps running. After a stall of
// more than a second, readers close their connections without parsing them.
func (s *server) stop(d time.Duration) {
	if !s.up || s.frozen {
		return
	}
	s.tracef("server %s: stopped for %v", s.node, d)
	s.frozen = true
	life, began := s.life, s.now
	s.after(d, func() {
		if s.life != life || !s.frozen {
			return
		}
		s.frozen = false
		s.tracef("server %s: goes on", s.node)
		if s.now-began > stallLimit {
			for _, c := range append([]*conn(nil), s.conns...) {
				c.serverClose()
			}
		}
		list := s.thaw
		s.thaw = nil
		for _, f := range list {
			f()
		}
	})
}

// find is the open volume, or nil.
func (s *server) find(id block.VolumeID) *volume {
	for _, v := range s.volumes {
		if v.id == id {
			return v
		}
	}
	return nil
}

// allCores feeds an event to every open volume.
func (s *server) allCores(f func(*core.Core)) {
	for _, v := range slices.Clone(s.volumes) {
		v.event(f)
	}
}

// changed follows the watch, as Manager.Changed does.
func (s *server) changed(id block.VolumeID) {
	if v := s.find(id); v != nil {
		v.changed()
		return
	}
	life := s.life
	s.consult("confirm", id, func(m core.Map, err error) {
		s.post(life, func() {
			switch {
			case outcome(err) == block.ErrNotFound.Error():
				return
			case err != nil:
				s.later(200*time.Millisecond, func() { s.changed(id) })
				return
			}
			if m.Waits() && m.Node == s.node {
				s.open(m, func(v *volume, err error) {
					if err != nil {
						s.later(200*time.Millisecond, func() { s.changed(id) })
						return
					}
					v.event(func(c *core.Core) { c.Learn(m) })
				})
			}
		})
	})
}

// open calls back with the open volume for map m. Concurrent callers share one grant.
func (s *server) open(m core.Map, done func(*volume, error)) {
	v := s.find(m.Volume.ID)
	if v == nil {
		v = &volume{server: s, id: m.Volume.ID}
		s.volumes = append(s.volumes, v)
		s.grant(v, m)
	}
	if v.core != nil {
		done(v, nil)
		return
	}
	v.waiting = append(v.waiting, done)
}

func (s *server) grant(v *volume, before core.Map) {
	life := s.life
	cmd := &metapb.GrantPrimary{VolumeId: v.id.String(), Node: s.node, Process: s.process.String()}
	s.propose("grant", &metapb.Command{Kind: &metapb.Command_GrantPrimary{GrantPrimary: cmd}}, func(r metadata.Result, err error) {
		if err == nil {
			err = r.Err
		}
		if err != nil {
			s.post(life, func() { v.opened(core.Map{}, before, err) })
			return
		}
		s.consult("granted", v.id, func(m core.Map, err error) {
			if err == nil && m.Node != s.node { // another was granted right after
				err = errNoLeader
			}
			s.post(life, func() { v.opened(m, before, err) })
		})
	})
}

// handshake resolves a connection's export name. Like Manager.Open, it rereads the map once before
// refusing.
func (s *server) handshake(c *conn) {
	if v := s.find(c.name.volume); v != nil && v.core != nil {
		if id, ok := v.core.Authorize(c.name.digest); ok {
			v.connect(c, id)
			return
		}
	}
	life := s.life
	s.consult("lookup", c.name.volume, func(m core.Map, err error) {
		s.post(life, func() { s.lookedUp(c, m, err) })
	})
}

func (s *server) lookedUp(c *conn, m core.Map, err error) {
	known := false
	for _, a := range m.Attachments {
		known = known || a.TokenDigest == c.name.digest && !a.Revoking
	}
	switch {
	case outcome(err) == block.ErrNotFound.Error(), err == nil && !known:
		c.refuse(block.ErrPermission)
		return
	case err != nil:
		c.refuse(block.ErrUnavailable)
		return
	}
	s.open(m, func(v *volume, err error) {
		if err != nil {
			c.refuse(block.ErrUnavailable)
			return
		}
		v.event(func(k *core.Core) { k.Learn(m) })
		id, ok := v.core.Authorize(c.name.digest)
		switch {
		case ok:
			v.connect(c, id)
		case v.core.Over() != nil: // it never learnt of this attachment; the next one will
			c.refuse(block.ErrUnavailable)
		default:
			c.refuse(block.ErrPermission)
		}
	})
}
