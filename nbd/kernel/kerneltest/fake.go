package kerneltest

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/nbd/kernel"
	"github.com/gabion-storage/gabion/nbd/wire"
)

const (
	noticeDelay  = time.Millisecond // until the driver notices a closed socket
	goingDown    = 5 * time.Millisecond
	nbdMajor     = 43
	defaultTimer = 30 * time.Second // without a request timeout
	shortTimer   = time.Second
)

// Fake is a machine: a kernel.Kernel and the kernel.Dialer that goes with it.
// Its methods may be called from any goroutine.
type Fake struct {
	// CPUs limits a device's queues. Set this and the following fields before use.
	CPUs int
	// NoFreeze simulates Linux 6.1, where a resize does not wait for requests.
	NoFreeze bool
	// Busy makes every index appear to be in use.
	Busy bool
	// Curious is the number of Connect calls that fail because a device manager such as udev
	// briefly has the new device open.
	Curious int
	// Stalled is the number of socket sets of which the driver reads only the first socket. This
	// simulates the stalled receivers caused by slow thread creation before Linux 7.0.
	Stalled int
	// OpenHangs makes opening a device block, as during a partition scan.
	OpenHangs bool
	// NoBackend simulates a kernel that predates backend identifiers.
	NoBackend bool

	genl chan struct{} // cap 1: the lock of all netlink calls

	mu       sync.Mutex
	changed  chan struct{} // closed when anything changes; nil while nobody waits
	closed   bool
	expiries int
	devices  map[int]*device
	goneAt   map[int]time.Time
	servers  map[string]*Server
	sockets  map[uint64]*socket // by cookie, while they are established
	cookies  uint64
	watchers map[chan int]bool
	mute     bool
	before   map[string]func()        // one-shot hooks, by call
	stuck    map[string]chan struct{} // by call, which hangs until the channel is closed
	calls    map[string]int
	running  wait.Group
}

// New returns a machine without devices and servers.
func New() *Fake {
	return &Fake{
		CPUs: 4, genl: make(chan struct{}, 1),
		devices: make(map[int]*device), goneAt: make(map[int]time.Time), servers: make(map[string]*Server),
		sockets: make(map[uint64]*socket), watchers: make(map[chan int]bool),
		stuck: make(map[string]chan struct{}), calls: make(map[string]int), before: make(map[string]func()),
	}
}

// Close stops all devices and waits for their goroutines.
func (f *Fake) Close() {
	f.mu.Lock()
	f.closed = true
	for call, c := range f.stuck {
		close(c)
		delete(f.stuck, call)
	}
	f.change()
	f.mu.Unlock()
	f.running.Wait(context.Background())
}

// device is an nbd device that exists. Its fields are under Fake.mu.
type device struct {
	kernel.Connect
	slots        []*slot
	disconnected bool // a zombie, or another program's device
	foreign      bool
	blank        bool // made and not connected
	frozen       int  // changes that wait for its requests
	all, writes  kernel.Traffic
	timer        time.Duration // of later requests
	served       int
	mounts       []string
	hidden       int // users in other namespaces
	unseen       int // openers that Users does not report
	openers      []string
}

// slot holds one socket. A device has a fixed number of slots.
type slot struct {
	socket *socket
	dead   bool // as far as the driver knows
}

func (d *device) users() int { return len(d.mounts) + d.hidden + d.unseen + len(d.openers) }

// change wakes all waiters. f.mu is held.
func (f *Fake) change() {
	if f.changed != nil {
		close(f.changed)
		f.changed = nil
	}
}

// enter takes the netlink lock for a call. It hangs like the real one.
func (f *Fake) enter(call string) (leave func()) {
	f.genl <- struct{}{}
	f.mu.Lock()
	f.calls[call]++
	c := f.stuck[call]
	f.mu.Unlock()
	if c != nil {
		<-c
	}
	f.happen(call)
	return func() { <-f.genl }
}

// Stick makes calls of one kind ("connect", "reconfigure", "disconnect") hang, with all that come
// after, until release.
func (f *Fake) Stick(call string) (release func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	c := make(chan struct{})
	f.stuck[call] = c
	return func() {
		f.mu.Lock()
		defer f.mu.Unlock()
		if f.stuck[call] == c {
			close(c)
			delete(f.stuck, call)
		}
	}
}

// Before runs do at the start of the next call of one kind ("connect", "reconfigure", "disconnect",
// "resize").
func (f *Fake) Before(call string, do func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.before[call] = do
}

// happen runs the hook that Before registered for a call.
func (f *Fake) happen(call string) {
	f.mu.Lock()
	do := f.before[call]
	delete(f.before, call)
	f.mu.Unlock()
	if do != nil {
		do()
		time.Sleep(noticeDelay)
	}
}

// Calls counts the calls of one kind.
func (f *Fake) Calls(call string) int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.calls[call]
}

// Connect implements kernel.Kernel.
func (f *Fake) Connect(c kernel.Connect) error {
	defer f.enter("connect")()
	f.mu.Lock()
	defer f.mu.Unlock()
	if d := f.devices[c.Index]; f.Busy || d != nil && !d.blank || time.Since(f.goneAt[c.Index]) < goingDown {
		return fmt.Errorf("%w: nbd%d", block.ErrInUse, c.Index)
	}
	if f.NoBackend {
		return fmt.Errorf("%w: this kernel keeps no backends", block.ErrPrecondition)
	}
	if f.Curious > 0 {
		f.Curious--
		f.devices[c.Index] = &device{Connect: kernel.Connect{Index: c.Index}, blank: true}
		return fmt.Errorf("%w: nbd%d", block.ErrInUse, c.Index)
	}
	if len(c.Sockets) > 1 && c.Flags&0x100 == 0 || c.Size <= 0 || len(c.Backend) >= 200 {
		return fmt.Errorf("%w: EINVAL", block.ErrInUse)
	}
	d := &device{Connect: c, timer: cmp.Or(c.Timeout, defaultTimer)}
	f.deafen(c.Sockets)
	for _, k := range c.Sockets {
		s := k.(*socket)
		s.refs++
		s.device = d
		d.slots = append(d.slots, &slot{socket: s})
		if !s.established {
			f.notice(d, s)
		}
	}
	f.devices[c.Index] = d
	f.change()
	return nil
}

// Reconfigure implements kernel.Kernel.
func (f *Fake) Reconfigure(index int, backend string, c kernel.Change) error {
	defer f.enter("reconfigure")()
	f.mu.Lock()
	defer f.mu.Unlock()
	d := f.devices[index]
	if d == nil || d.disconnected || d.Backend != backend {
		return fmt.Errorf("%w: EINVAL", block.ErrNotFound)
	}
	if c.Size > 0 && len(c.Sockets) > 0 {
		panic("kerneltest: a size with sockets")
	}
	if c.DeadTimeout > 0 {
		d.DeadTimeout = c.DeadTimeout
	}
	if c.Timeout != 0 {
		d.Timeout = max(c.Timeout, 0)
		d.timer = cmp.Or(d.Timeout, defaultTimer)
	}
	if c.Size > 0 {
		f.resize(d, c.Size)
	}
	f.deafen(c.Sockets)
	for _, k := range c.Sockets {
		s := k.(*socket)
		i := slices.IndexFunc(d.slots, func(p *slot) bool { return p.dead })
		if i < 0 { // a surplus socket is closed without an error
			continue
		}
		f.unref(d.slots[i].socket)
		s.refs++
		s.device = d
		d.slots[i] = &slot{socket: s}
		if !s.established {
			f.notice(d, s)
		}
	}
	f.change()
	return nil
}

// deafen stalls the receivers of all sockets but the first, if Stalled is set. f.mu is held.
func (f *Fake) deafen(sockets []kernel.Socket) {
	if f.Stalled == 0 || len(sockets) < 2 {
		return
	}
	f.Stalled--
	for _, k := range sockets[1:] {
		k.(*socket).stalled = true
	}
}

// resize waits under the netlink lock until nothing is in flight. f.mu is held, and released while
// waiting.
func (f *Fake) resize(d *device, size int64) {
	f.mu.Unlock()
	f.happen("resize")
	f.mu.Lock()
	if size != d.Size {
		f.freeze(d)
	}
	d.Size = size
}

// freeze holds new requests back until none is left. f.mu is held, and released while waiting.
func (f *Fake) freeze(d *device) {
	d.frozen++
	for !f.NoFreeze && d.all.InFlight > 0 && !f.closed {
		f.await(nil)
	}
	d.frozen--
	f.change()
}

// LacksTimer implements kernel.Kernel.
func (f *Fake) LacksTimer(index int) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	d := f.devices[index]
	return d != nil && d.frozen == 0 && d.timer != shortTimer
}

// SetTimer implements kernel.Kernel. It freezes the queue like a resize.
func (f *Fake) SetTimer(index int, backend string) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	d := f.devices[index]
	if d == nil || d.Backend != backend {
		return fmt.Errorf("%w: nbd%d", block.ErrNotFound, index)
	}
	f.freeze(d)
	d.timer = shortTimer
	return nil
}

// await waits for a change or for stop. f.mu is held, and released while waiting.
func (f *Fake) await(stop <-chan time.Time) {
	if f.changed == nil {
		f.changed = make(chan struct{})
	}
	c := f.changed
	f.mu.Unlock()
	select {
	case <-c:
	case <-stop:
	}
	f.mu.Lock()
}

// Disconnect implements kernel.Kernel.
func (f *Fake) Disconnect(index int) error {
	defer f.enter("disconnect")()
	f.mu.Lock()
	defer f.mu.Unlock()
	d := f.devices[index]
	if d == nil || d.disconnected {
		return nil
	}
	begin, limit := time.Now(), d.Timeout*time.Duration(len(d.slots)) // each socket's send timeout
	if limit == 0 {
		limit = math.MaxInt64
	}
	t := time.NewTimer(limit)
	defer t.Stop()
	for f.fullBuffers(d) && time.Since(begin) < limit && !f.closed {
		f.await(t.C)
	}
	d.disconnected = true
	for _, p := range d.slots {
		f.unref(p.socket)
		p.dead = true
	}
	f.removeIfUnused(index)
	f.change()
	return nil
}

// fullBuffers reports whether the send buffer of any socket is full.
func (f *Fake) fullBuffers(d *device) bool {
	return slices.ContainsFunc(d.slots, func(p *slot) bool { return p.socket.established && p.socket.unsent() > 0 })
}

// removeIfUnused removes a device that is disconnected and unused. f.mu is held.
func (f *Fake) removeIfUnused(index int) {
	if d := f.devices[index]; d != nil && d.disconnected && !d.foreign && d.users() == 0 {
		delete(f.devices, index)
		f.goneAt[index] = time.Now()
		f.change()
	}
}

// Watch implements kernel.Kernel.
func (f *Fake) Watch(ctx context.Context, dead func(index int)) error {
	select { // it asks netlink for the family
	case f.genl <- struct{}{}:
		<-f.genl
	case <-ctx.Done():
		return nil
	}
	c := make(chan int, 64)
	f.mu.Lock()
	f.watchers[c] = true
	f.mu.Unlock()
	defer func() {
		f.mu.Lock()
		defer f.mu.Unlock()
		delete(f.watchers, c)
	}()
	dead(-1)
	for {
		select {
		case i := <-c:
			dead(i)
		case <-ctx.Done():
			return nil
		}
	}
}

// Mute drops all events while it is on.
func (f *Fake) Mute(on bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.mute = on
}

// notice makes the driver learn of a socket's end, a moment later. f.mu is held.
func (f *Fake) notice(d *device, s *socket) {
	f.running.Add()
	time.AfterFunc(noticeDelay, func() {
		defer f.running.Done()
		f.mu.Lock()
		defer f.mu.Unlock()
		for _, p := range d.slots {
			if p.socket == s && !p.dead {
				f.die(d, p)
			}
		}
	})
}

// die marks a slot dead and notifies the watchers. f.mu is held.
func (f *Fake) die(d *device, p *slot) {
	p.dead = true
	f.endSocket(p.socket)
	for c := range f.watchers {
		if f.mute {
			break
		}
		select {
		case c <- d.Index:
		default:
		}
	}
	f.change()
}

// Places implements kernel.Kernel.
func (f *Fake) Places() ([]kernel.Place, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	var all []kernel.Place
	for _, index := range slices.Sorted(maps.Keys(f.devices)) {
		all = append(all, f.devices[index].node().Place)
	}
	return all, nil
}

// Node implements kernel.Kernel.
func (f *Fake) Node(index int) (kernel.Node, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if d := f.devices[index]; d != nil {
		return d.node(), nil
	}
	return kernel.Node{}, fmt.Errorf("%w: nbd%d", block.ErrNotFound, index)
}

// InFlight implements kernel.Kernel.
func (f *Fake) InFlight(index int) int {
	f.mu.Lock()
	defer f.mu.Unlock()
	if d := f.devices[index]; d != nil {
		return d.all.InFlight
	}
	return 0
}

func (d *device) node() kernel.Node {
	return kernel.Node{
		Place: kernel.Place{Index: d.Index, Backend: d.Backend, Configured: !d.blank},
		Size:  d.Size, BlockSize: d.BlockSize,
		ReadOnly: d.Flags&wire.TransReadOnly != 0, Major: nbdMajor, Minor: uint32(d.Index),
		Traffic: d.all, Writes: d.writes, Queues: len(d.slots),
	}
}

// Users implements kernel.Kernel.
func (f *Fake) Users(index int) (kernel.Users, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	d := f.devices[index]
	if d == nil {
		return kernel.Users{}, nil
	}
	return kernel.Users{Mounts: slices.Clone(d.mounts), Openers: slices.Clone(d.openers)}, nil
}

// Claim implements kernel.Kernel.
func (f *Fake) Claim(ctx context.Context, index int) (release func(), err error) {
	if f.OpenHangs {
		<-ctx.Done()
		return nil, fmt.Errorf("%w: opening nbd%d: %w", block.ErrUnavailable, index, ctx.Err())
	}
	defer context.AfterFunc(ctx, func() { f.mu.Lock(); defer f.mu.Unlock(); f.change() })()
	f.mu.Lock()
	defer f.mu.Unlock()
	d := f.devices[index]
	if d == nil {
		return nil, fmt.Errorf("%w: no nbd%d", block.ErrPrecondition, index)
	}
	if len(d.mounts)+d.hidden > 0 {
		return nil, fmt.Errorf("%w: nbd%d", block.ErrInUse, index)
	}
	for d.all.InFlight > 0 { // pages that are being written
		if ctx.Err() != nil {
			return nil, fmt.Errorf("%w: writing what is cached of nbd%d: %w", block.ErrUnavailable, index, ctx.Err())
		}
		f.await(nil)
	}
	return f.use(index, func(d *device, by int) { d.hidden += by }), nil
}

// use adds a user to a device, and leave removes it. Call use with f.mu held, and leave without.
func (f *Fake) use(index int, count func(d *device, by int)) (leave func()) {
	d := f.devices[index]
	if d == nil { // opening it fails
		return func() {}
	}
	count(d, 1)
	return sync.OnceFunc(func() {
		f.mu.Lock()
		defer f.mu.Unlock()
		count(d, -1)
		if f.devices[index] == d {
			f.removeIfUnused(index)
		}
	})
}

// Mount mounts a device at a place in this mount namespace, or in another one if where is empty.
func (f *Fake) Mount(index int, where string) (unmount func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.use(index, func(d *device, by int) {
		switch {
		case where == "":
			d.hidden += by
		case by > 0:
			d.mounts = append(d.mounts, where)
		default:
			d.mounts = slices.DeleteFunc(d.mounts, func(m string) bool { return m == where })
		}
	})
}

// Open opens a device as a process that can be seen.
func (f *Fake) Open(index int, process string) (closeIt func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.use(index, func(d *device, by int) {
		if by > 0 {
			d.openers = append(d.openers, process)
		} else {
			d.openers = slices.DeleteFunc(d.openers, func(p string) bool { return p == process })
		}
	})
}

// Foreign makes a device of another program, which must not be touched.
func (f *Fake) Foreign(index int, backend string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.devices[index] = &device{Connect: kernel.Connect{Index: index, Backend: backend, Size: 1 << 20, BlockSize: 4096}, foreign: true}
}

// Blank makes a device that another program has left behind without a connection.
func (f *Fake) Blank(index int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.devices[index] = &device{Connect: kernel.Connect{Index: index}, blank: true}
}

// Touched reports whether a foreign device was modified.
func (f *Fake) Touched(index int) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	d := f.devices[index]
	return d == nil || d.disconnected || !d.foreign || d.Size != 1<<20 || len(d.slots) > 0
}

// OpenUnseen opens a device as a process that cannot be seen.
func (f *Fake) OpenUnseen(index int) { f.countUnseen(index, 1) }

// CloseUnseen undoes OpenUnseen.
func (f *Fake) CloseUnseen(index int) { f.countUnseen(index, -1) }

func (f *Fake) countUnseen(index, by int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if d := f.devices[index]; d != nil {
		d.unseen += by
		f.removeIfUnused(index)
	}
}

// Orphan simulates the death of the managing process: its own connections and claims are released,
// and the devices keep their sockets.
func (f *Fake) Orphan() {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, s := range f.sockets {
		if s.refs = 1; s.device == nil {
			f.endSocket(s)
		}
	}
	for index, d := range f.devices {
		d.hidden = 0
		f.removeIfUnused(index)
	}
}

// DeadTimeout is how long a device's requests would wait now without sockets.
func (f *Fake) DeadTimeout(index int) time.Duration {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.devices[index].DeadTimeout
}

// Tune implements kernel.Kernel.
func (f *Fake) Tune(int) error { return nil }

// NeedsGuard implements kernel.Kernel.
func (f *Fake) NeedsGuard() bool { return false }

// BoundRequests implements kernel.Kernel.
func (f *Fake) BoundRequests(int, string) error { return nil }

// Check implements kernel.Kernel.
func (f *Fake) Check() ([]string, error) { return nil, nil }
