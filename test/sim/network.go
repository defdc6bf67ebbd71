package sim

import (
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// network holds the cluster's nodes and the routes between them. A primary reaches remote replicas
// over links.
type network struct {
	*world
	servers []*server
	routes  map[[2]*server]*route
	moments map[block.VolumeID]*moments // of snapshots and clones
	orders  map[transfer]order

	acknowledged map[*block.Request]time.Duration // client writes
	arrived      map[*block.Request]time.Duration // flushes that are not answered yet
	ledgers      map[block.VolumeID]*ledger

	overwhelmed bool // a scenario damages more than checksums can repair
	rolledBack  bool // a disk was restored from a backup
}

func newNetwork(w *world) *network {
	return &network{
		world: w, routes: map[[2]*server]*route{}, moments: map[block.VolumeID]*moments{},
		orders: map[transfer]order{}, acknowledged: map[*block.Request]time.Duration{},
		arrived: map[*block.Request]time.Duration{}, ledgers: map[block.VolumeID]*ledger{},
	}
}

// disk finds a disk by its identity, on whatever node it is; nil: no server has opened it yet.
func (n *network) disk(id block.DiskID) *disk {
	for _, s := range n.servers {
		for _, d := range s.host.disks {
			if d.id == id && !id.IsZero() {
				return d
			}
		}
	}
	return nil
}

// named is the server of a node, nil if there is none.
func (n *network) named(node string) *server {
	if i := slices.IndexFunc(n.servers, func(s *server) bool { return s.node == node }); i >= 0 {
		return n.servers[i]
	}
	return nil
}

// route is the network path between two nodes, in both directions.
type route struct {
	cut     bool
	stalled *server       // if set, the partition holds only the messages to this node
	since   time.Duration // when the partition began or ended
	before  time.Duration // during a partition, when the previous one ended
	given   time.Duration // end of the last partition that outlasted the primary's timeout
	slow    time.Duration // maximum extra delay of a message
	stuck   []func()      // messages sent during the partition, which TCP retains

	trickles *server // if set, the messages to this node pass at rate bytes a second
	rate     int64
}

// tooLong reports whether a primary that started at the given time may have timed out on the other
// side. The resulting command may reach the metadata service much later.
func (r *route) tooLong(now, began time.Duration) bool {
	return r.cut && now-r.since >= 4*time.Second || r.given > began
}

// within returns the length of the last period of connectivity, given when the other side started.
func (r *route) within(now, up time.Duration) time.Duration {
	if r.cut {
		return r.since - max(up, r.before)
	}
	return now - max(up, r.since)
}

func (n *network) route(a, b *server) *route {
	if a.node > b.node {
		a, b = b, a
	}
	k := [2]*server{a, b}
	if n.routes[k] == nil {
		n.routes[k] = &route{}
	}
	return n.routes[k]
}

// cut silently partitions two nodes.
func (n *network) cut(a, b *server) {
	n.tracef("network: %s and %s are cut off", a.node, b.node)
	r := n.route(a, b)
	if r.stalled = nil; !r.cut {
		r.cut, r.since, r.before = true, n.now, r.since
	}
}

// cutOneWay holds the messages from one node to another. Those in the other direction still arrive.
func (n *network) cutOneWay(from, to *server) {
	if r := n.route(from, to); !r.cut {
		n.cut(from, to)
		n.tracef("network: only the messages to %s are held", to.node)
		r.stalled = to
	}
}

// heal ends a partition or slowdown, and delivers the messages sent in the meantime.
func (n *network) heal(a, b *server) {
	r := n.route(a, b)
	if r.cut || r.slow > 0 {
		n.tracef("network: %s and %s are in touch", a.node, b.node)
	}
	list := r.stuck
	if r.tooLong(n.now, n.now) {
		r.given = n.now
	}
	if r.cut {
		r.cut, r.since = false, n.now
	}
	r.slow, r.stuck, r.trickles = 0, nil, nil
	for _, f := range list {
		n.after(n.between(0, 200*time.Millisecond), f)
	}
}

// isolate cuts a node off from all others.
func (n *network) isolate(s *server) {
	for _, o := range n.servers {
		if o != s {
			n.cut(s, o)
		}
	}
}

func (n *network) join(s *server) {
	for _, o := range n.servers {
		if o != s {
			n.heal(s, o)
		}
	}
}

// slowDown lets messages to and from a node take up to that much longer.
func (n *network) slowDown(s *server, longer time.Duration) {
	for _, o := range n.servers {
		if o != s {
			n.route(s, o).slow = longer
		}
	}
}

const (
	// A link with an outstanding call is closed after this many ticks of silence.
	linkTick    = 250 * time.Millisecond
	linkSilence = 6
)

// link is a primary's connection to a remote replica, for one seal. Calls may be reordered. When
// the link breaks, each unanswered call fails once, but may still take effect.
type link struct {
	*network
	route    *route
	from, to *server
	lives    [2]int // of the processes at its ends
	disk     *disk
	handle   *handle // that uses it

	broken  bool
	mute    bool     // requests pass, answers do not
	silence int      // ticks without a sign of life
	waiting []*reply // calls that were not answered, oldest first
	synced  bool     // it has carried a sync

	backlog []parcel // see trickle.go
	charged int64    // the data of the next call
}

// nobodyThere is a life number that matches no process.
const nobodyThere = -1

// reply is where the answer of a call goes.
type reply struct{ answer func(error) }

func (n *network) connect(from *server, d *disk) *link {
	to := d.host.server
	l := &link{network: n, route: n.route(from, to), from: from, to: to, lives: [2]int{from.life, to.life}, disk: d}
	if !to.up {
		l.lives[1] = nobodyThere
	}
	from.links = append(from.links, l)
	l.watch()
	return l
}

// watch gives the link up when the other end is gone, or silent while an answer is due.
func (l *link) watch() {
	if l.broken {
		return
	}
	gone := !l.to.up || l.to.life != l.lives[1]
	if gone && !l.to.host.off && !l.route.cut { // its kernel says so
		l.fail("reset")
		return
	}
	l.silence++
	if len(l.waiting) == 0 || !gone && !l.route.cut && !l.mute && !l.to.frozen {
		l.silence = 0
	}
	if l.silence >= linkSilence {
		l.fail("silent")
		return
	}
	l.after(linkTick, func() { l.from.post(l.lives[0], l.watch) })
}

// fail ends the link.
func (l *link) fail(why string) {
	if l.broken {
		return
	}
	l.tracef("link %s to disk %d: broken (%s), %d calls not answered", l.from.node, l.disk.n, why, len(l.waiting))
	list := l.waiting
	l.broken, l.waiting = true, nil
	l.from.links = slices.DeleteFunc(l.from.links, func(o *link) bool { return o == l })
	for _, r := range list {
		l.unanswered(r.answer)
	}
	l.expire()
}

// linkExpiry is how long the replica's server may take to notice that a link has ended.
const linkExpiry = 10 * time.Second

// expire makes the replica's server release the replica of a link that has ended.
func (l *link) expire() {
	l.after(linkExpiry, func() {
		if l.handle != nil && l.handle.Replica != nil {
			l.handle.abandon()
		}
	})
}

func (l *link) lost() error {
	return fmt.Errorf("%w: the link to %s broke", block.ErrUnavailable, l.to.node)
}

func (l *link) unanswered(answer func(error)) {
	l.after(0, func() { l.from.post(l.lives[0], func() { answer(l.lost()) }) })
}

// expect ensures that answer is called exactly once, even if the link fails. Call the returned
// function when the reply arrives.
func (l *link) expect(answer func(error)) func(error) {
	r := &reply{answer}
	if l.broken {
		l.unanswered(answer)
		return func(error) {}
	}
	l.waiting = append(l.waiting, r)
	return func(err error) {
		if i := slices.Index(l.waiting, r); i >= 0 {
			l.waiting = slices.Delete(l.waiting, i, i+1)
			answer(err)
		}
	}
}

// there brings f to the process at the far end, here to the near one.
func (l *link) there(d time.Duration, f func()) {
	l.send(func() { l.pass(l.to, d+l.from.host.port.load(l.now, overhead), func() { l.to.post(l.lives[1], f) }) })
}

func (l *link) here(d time.Duration, f func()) {
	l.pass(l.from, d+l.to.host.port.load(l.now, overhead), func() {
		if !l.mute {
			l.from.post(l.lives[0], f)
		}
	})
}

func (l *link) pass(to *server, d time.Duration, f func()) {
	l.after(d+l.between(20*time.Microsecond, 300*time.Microsecond+l.route.slow), func() {
		if r := l.route; !r.cut || r.stalled != nil && r.stalled != to {
			f()
			return
		}
		l.route.stuck = append(l.route.stuck, func() {
			if !l.broken || l.chance(50) { // of a link that was given up, the kernel may have sent the rest
				f()
			}
		})
	})
}
