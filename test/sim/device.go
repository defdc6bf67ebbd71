package sim

import (
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/test/checker"
)

// device models the kernel's NBD client. Several connections form one session. A request that times
// out is resent with a new cookie, on another connection or in a new session, until it is answered.
// The device outlives the servers, and records every reply in the volume's history.
//
// With name.patient it has one socket, and resends a request only after that was replaced.
//
// With a relay it is one connection of a plain client: it has one socket, each new one is the next
// attempt, and the relay resends all unanswered requests there.
type device struct {
	*world
	primary func() *server // returns the current or next primary
	log     *checker.Log
	node    string
	name    name       // volume, token, epoch, newest session
	stream  block.UUID // set by the first dial; a relay names it
	relay   *relay     // of a plain client; a ghost needs none
	served  *conn      // the latest socket whose handshake was answered

	socks   []*conn
	want    int           // how many sockets
	size    int64         // bytes, as reported by the server
	timeout time.Duration // request timeout
	slow    time.Duration // extra handshake delay
	cookies uint64
	pending []*call // not answered, in order of submission
	broken  error   // permanent: nothing is sent any more
	over    bool    // none of its requests can reach a disk any more
	closing bool    // no new session is opened
	// unfenced means that the writes of an abandoned connection may still land, because no mutation
	// of this device has been acknowledged.
	unfenced bool

	errors int // answers that were errors
}

// call is one request of the device, however often it is sent.
type call struct {
	op          block.Op
	off, length int64
	fua, noHole bool

	write *checker.Write
	flush *checker.Flush
	read  *checker.Read
	// tentative means that the last attempt of a read touched a group with a stranded replica.
	tentative bool
	unfenced  bool // its device was, when it was submitted
	abandoned bool // the client no longer waits for it

	conn   *conn // last used; nil while waiting for a connection
	cookie uint64
	sent   int
	parsed int
	done   bool
	err    error  // done: the error it was answered with
	data   []byte // done: what was read
	then   func() // called when it is done
}

func (k *call) String() string {
	s := fmt.Sprintf("%s [%d, +%d)", k.op, k.off, k.length)
	if k.write != nil {
		s += fmt.Sprintf(" x=%d", k.write.Count())
	}
	if k.fua {
		s += " fua"
	}
	return s
}

// abandon records in the history that the call's outcome stays unknown.
func (k *call) abandon() {
	switch {
	case k.abandoned:
	case k.read != nil:
		k.read.Failed()
	case k.write != nil:
		k.write.Ended()
	}
	k.abandoned = true
}

func (d *device) cookie() uint64 {
	d.cookies++
	return d.cookies
}

// connect opens the next session with all its sockets.
func (d *device) connect() {
	if d.broken != nil || d.closing {
		return
	}
	for _, c := range d.socks {
		c.close(true) // the plugin ends the old sockets first
	}
	d.name.session++
	d.socks = nil
	delay := d.slow
	if d.relay != nil && (d.relay.cutFrom == nil || d.relay.cutFrom == d.primary()) {
		delay = max(delay, d.relay.primaryCut-d.now)
	}
	for range d.want {
		d.socks = append(d.socks, d.primary().dial(d, d.name, delay))
	}
	d.watchHandshake(d.name.session)
}

func (d *device) watchHandshake(session block.SessionNumber) {
	d.after(handshakeTimeout, func() {
		if d.name.session != session {
			return
		}
		for _, c := range d.socks {
			switch {
			case !c.up || c.ready:
			case d.waitsOn(c):
				d.watchHandshake(session)
			default:
				d.giveUp(c)
			}
		}
	})
}

// waitsOn models the plugin's rule for a patient device: it keeps a socket while its server answers
// and is the primary.
func (d *device) waitsOn(c *conn) bool {
	s := c.server
	return d.name.patient && c.up && !c.silent && s.up && !s.frozen && s.life == c.life && s == d.primary()
}

const handshakeTimeout = 2 * time.Second

func (d *device) reconnectSoon() {
	session := d.name.session
	d.after(d.between(10*time.Millisecond, 300*time.Millisecond), func() {
		if d.name.session == session && !d.anyUp() {
			d.connect()
		}
	})
}

func (d *device) anyUp() bool {
	return slices.ContainsFunc(d.socks, func(c *conn) bool { return c.up })
}

// opened handles a completed handshake and adopts the size that the server reports.
func (d *device) opened(c *conn, info block.Info) {
	if !slices.Contains(d.socks, c) {
		return
	}
	d.size, d.name.generation = info.Size, info.Served.Generation
	previous := d.served
	if d.served = c; d.relay != nil {
		d.relay.attemptAnswered(info, previous)
		return
	}
	for _, k := range d.pending {
		if k.conn == nil {
			d.send(k, c)
		}
	}
}

func (d *device) refused(c *conn, err error) {
	if !slices.Contains(d.socks, c) || d.broken != nil {
		return
	}
	switch outcome(err) {
	case block.ErrCacheLost.Error(), block.ErrPermission.Error():
		d.fail(err)
		return
	case block.ErrStale.Error():
		d.name.session++
	}
	if !d.anyUp() {
		d.reconnectSoon()
	}
}

// fail fails the device permanently.
func (d *device) fail(err error) {
	d.tracef("dev %s: broken: %s", d.node, outcome(err))
	d.broken = err
	for _, c := range d.socks {
		c.close(true)
	}
	d.socks = nil
}

func (d *device) lostConn(c *conn) {
	if slices.Contains(d.socks, c) && !d.anyUp() {
		d.reconnectSoon()
	}
}

// submit starts a request, on a random socket of those that are ready.
func (d *device) submit(k *call) *call { return d.submitOn(k, nil) }

func (d *device) submitOn(k *call, c *conn) *call {
	switch k.op {
	case block.OpWrite:
		k.write = d.log.Write(k.off, k.length, k.fua)
	case block.OpTrim, block.OpZero:
		k.write = d.log.Zero(k.off, k.length, k.fua)
	case block.OpFlush:
		k.flush = d.log.Flush()
	case block.OpRead:
		k.read = d.log.Read(k.off)
	}
	k.unfenced = d.unfenced
	d.pending = append(d.pending, k)
	if d.relay != nil {
		d.relay.carry(k)
		return k
	}
	if c == nil {
		c = d.pick(nil)
	}
	if c != nil {
		d.send(k, c)
	}
	return k
}

// pick is a socket to send on, not the one given; nil if there is none.
func (d *device) pick(not *conn) *conn {
	var ready []*conn
	for _, c := range d.socks {
		if c.ready && c != not {
			ready = append(ready, c)
		}
	}
	if len(ready) == 0 {
		return nil
	}
	return ready[d.rand.IntN(len(ready))]
}

// send sends or resends a request. The payload may change between attempts.
func (d *device) send(k *call, c *conn) {
	if k.sent > 0 && k.op == block.OpWrite && !d.name.relayed && d.chance(50) {
		k.write = k.write.Resend()
	}
	c.send(k)
	sent := k.sent
	d.after(d.timeout, func() { d.expire(k, sent) })
}

// expire is the request timeout: the socket is given up and the request sent
// elsewhere. Requests on a dead socket wait it out, too.
func (d *device) expire(k *call, sent int) {
	if k.done || k.sent != sent || d.broken != nil {
		return
	}
	old := k.conn
	if d.waitsOn(old) {
		d.after(d.timeout, func() { d.expire(k, sent) })
		return
	}
	if old.up {
		d.tracef("dev %s: conn %d is given up: %s timed out", d.node, old.n, k)
		d.giveUp(old)
	}
	k.conn = nil
	if d.relay != nil {
		d.relay.forward()
	} else if c := d.pick(old); c != nil {
		d.send(k, c)
	}
}

// giveUp closes an unresponsive socket.
func (d *device) giveUp(c *conn) {
	c.close(d.chance(50))
	d.lostConn(c)
}

// replied handles a reply. It drops replies to resent requests and replies on abandoned sockets.
func (d *device) replied(c *conn, cookie uint64, data []byte, err error) {
	i := slices.IndexFunc(d.pending, func(k *call) bool { return k.conn == c && k.cookie == cookie })
	if i < 0 || d.broken != nil {
		return
	}
	k := d.pending[i]
	d.pending = slices.Delete(d.pending, i, i+1)
	if k.abandoned {
		return
	}
	k.done, k.err, k.data = true, err, data
	d.tracef("dev %s: %s: %s", d.node, k, outcome(err))
	d.judge(k)
	if k.then != nil {
		k.then()
	}
}

func (d *device) judge(k *call) {
	if k.err != nil {
		d.errors++
		k.abandon()
		return
	}
	switch {
	case k.write != nil:
		k.write.Acked()
		d.unfenced = false
	case k.flush != nil:
		k.flush.Acked()
	case k.read != nil:
		check := k.read.Returned
		if k.tentative || k.unfenced {
			check = k.read.ReturnedTentative
		}
		if err := check(k.data); err != nil {
			d.failf("%s on %s: %v", k, d.node, err)
		}
	}
}

// end records that no request of the device can reach a disk any more: a newer session was
// accepted, its detach was confirmed, or its cache epoch ended.
func (d *device) end() {
	d.over = true
	for _, k := range d.pending {
		k.abandon()
	}
	d.pending = nil
	if d.broken == nil {
		d.fail(errGone)
	}
}

// Request constructors for scenarios and workloads.

func write(off, length int64) *call { return &call{op: block.OpWrite, off: off, length: length} }
func read(off, length int64) *call  { return &call{op: block.OpRead, off: off, length: length} }
func trim(off, length int64) *call  { return &call{op: block.OpTrim, off: off, length: length} }
func zero(off, length int64) *call  { return &call{op: block.OpZero, off: off, length: length} }
func flush() *call                  { return &call{op: block.OpFlush} }

func (k *call) withFUA() *call {
	k.fua = true
	return k
}
