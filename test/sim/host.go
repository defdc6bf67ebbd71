package sim

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/replica"
	"github.com/gabion-storage/gabion/server/storagenode/adapt"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// host is a machine, the unit of a power cut. Each of its disks has its own file system, and it
// runs one server process at a time.
type host struct {
	*world
	server   *server
	number   int
	stateDir func() string // creates a directory for the state of a store
	boot     block.UUID
	mode     image.Mode
	disks    []*disk
	dead     bool // between the fault and its discovery: nothing works any more
	off      bool // without power
	port     pipe // its network port, outwards

	// Countdown of file operations until a fault strikes.
	faultIn int
	fault   func() // runs when the countdown ends

	excuses int // valid reasons for a cache epoch rise: power cuts and armed I/O errors
}

// disk is a drive with the store of the running process on it.
type disk struct {
	model
	host    *host
	n       int // cluster-wide number; the second node has 10, 11, ...
	mem     *vfstest.Mem
	rules   vfstest.Rules
	doomed  map[vfstest.Op]error // retries that will fail
	store   *replica.Store       // nil: no process has it open
	posted  *postedIO            // of the last store
	state   string               // the server's state directory for it
	id      block.DiskID         // known once it was opened
	opened  time.Duration        // time of the last open
	ended   bool                 // its instance ended: a new one is to be opened
	missing bool                 // it cannot be opened now
	retired bool                 // it is drained or broken for good, and has a successor
	broken  bool                 // it cannot be opened, even after the faults stop
	tears   bool                 // an armed error may lose unsynced data
	torn    bool                 // that error occurred; the next open decides which data survived

	unsynced map[block.VolumeID][]*block.Request // the client writes since the last sync

	rolledBack bool // it was restored from a backup, with data that no metadata knows of any more

	sick      sickness
	harm      harm
	bytesRead int64   // without head.idx, whose reads extend far past its end
	compared  int64   // blocks that repairs have inspected or digested
	badReads  int     // number of injected read errors
	readArmed bool    // the last of them has yet to occur
	badBlocks []int64 // offsets of image blocks that cannot be read until they are overwritten

	held  [kinds][]func() // operations that hang, per kind; nil: none is held
	one   [kinds]bool     // only the first of them
	lag   time.Duration   // if set, every operation takes up to this much longer
	speed pipe
}

// kind is a class of disk operations that a scenario can stall.
type kind uint8

const (
	reads kind = iota
	writes
	syncs
	seals
	allocations // allocation, including restored extent groups
	clears
	grows
	looks   // reads of dirty bits and digests
	repairs // repair writes
	records // writes of layout records
	kinds
)

const diskPath = "disk"

func newHost(w *world, number int, stateDir func() string) *host {
	return &host{world: w, number: number, stateDir: stateDir, boot: block.NewUUID(), mode: image.Buffered}
}

// install adds an empty disk, which no process has opened yet.
func (h *host) install(m model) *disk {
	d := &disk{
		model: m, host: h, n: 10*h.number + len(h.disks), mem: vfstest.NewMem(), state: h.stateDir(),
		unsynced: map[block.VolumeID][]*block.Request{}, doomed: map[vfstest.Op]error{},
	}
	if err := errors.Join(d.mem.MkdirAll(diskPath), d.mem.MkdirAll(d.state)); err != nil {
		h.failf("disk %d: %v", d.n, err)
	}
	d.roomAgain()
	h.disks = append(h.disks, d)
	return d
}

var errDead = fmt.Errorf("%w: the host is gone", block.ErrIO)

// hook runs before every file operation.
func (d *disk) hook(op vfstest.Op) error {
	h := d.host
	if h.dead {
		return errDead
	}
	if d.noReflink && slices.Contains([]string{"clone", "unshare", "deduplicate"}, op.Kind) {
		return block.ErrUnsupported
	}
	if h.faultIn > 0 {
		if h.faultIn--; h.faultIn == 0 {
			h.tracef("disk %d: struck before %s %s", d.n, op.Kind, op.Name)
			h.dead = true
			f := h.fault
			h.after(0, f)
			return errDead
		}
	}
	if op.Kind == "read" && op.Name != "head.idx" {
		d.bytesRead += op.Length
	}
	err := cmp.Or(d.sick.meet(op), d.meetBadBlocks(op))
	if err == nil {
		err = d.meetRules(op)
	}
	d.harm.misread = d.harm.misread || err != nil && op.Kind == "read"
	return err
}

// meetRules applies the armed errors. One that fails a transfer also fails its blocking retry, which
// would otherwise hide it.
func (d *disk) meetRules(op vfstest.Op) error {
	if err := d.doomed[op]; err != nil {
		delete(d.doomed, op)
		return err
	}
	err := d.rules.Hook(op)
	if err != nil && op.Kind == "read" {
		d.readArmed = false
	}
	if op.Posted && op.Kind == "datasync" {
		d.host.count("posted: durable write")
	} else if err != nil && op.Posted {
		op.Posted = false
		d.doomed[op] = err
	}
	return err
}

func (d *disk) disarm() {
	d.rules.Clear()
	d.readArmed = false
	clear(d.doomed)
}

// meetBadBlocks fails a read that touches a bad block. Overwriting the whole block repairs it.
func (d *disk) meetBadBlocks(op vfstest.Op) error {
	if len(d.badBlocks) == 0 || op.Name != "head.img" {
		return nil
	}
	end := op.Offset + op.Length
	switch op.Kind {
	case "read":
		if slices.ContainsFunc(d.badBlocks, func(at int64) bool { return op.Offset < at+blockSize && at < end }) {
			return fmt.Errorf("%w: bad sector", block.ErrIO)
		}
	case "write", "punch", "zero":
		d.badBlocks = slices.DeleteFunc(d.badBlocks, func(at int64) bool { return op.Offset <= at && at+blockSize <= end })
	}
	return nil
}

// open opens the disk for a process.
func (d *disk) open(cluster block.ClusterID, g block.Geometry, process block.UUID) error {
	if d.missing || d.broken {
		return fmt.Errorf("%w: disk %d is missing", block.ErrUnavailable, d.n)
	}
	if d.torn {
		d.mem, d.torn = d.mem.Crash(d.host.rand.Uint64()|2), false
	}
	defer d.mem.SetCapacity(d.space().Capacity)
	d.mem.SetCapacity(d.capacity) // the store derives its reserve from it
	d.posted = newPostedIO(d)
	s, err := replica.Open(replica.Config{
		FS: d.posted.queue.Inject(d.mem, d.hook), Paths: []string{diskPath}, StateDir: d.state, Cluster: cluster, Geometry: g,
		Mode: d.host.mode, Boot: d.host.boot, Process: process, Registry: registry{d.host.server.control}, Log: slog.New(slog.DiscardHandler),
		Changed: func(block.DiskID) {}, Space: func() {}, Clock: leases{d.host.world}, ChecksumCache: d.host.server.switches.checksumCache,
		Relatives: func(id block.VolumeID) []block.VolumeID { return d.host.server.control.state.View().Relatives(id) },
		Lineage:   adapt.LocalRegistry{View: d.host.server.control.state.View}.Lineage,
		Go:        d.posted.spawn,
	})
	if err != nil {
		return err
	}
	if r := s.Reports()[0]; !r.Online {
		return errors.Join(fmt.Errorf("%w: %s", block.ErrUnavailable, r.Problem), s.Close())
	}
	d.store, d.id, d.ended, d.opened = s, s.Reports()[0].ID, false, d.host.now
	d.host.tracef("disk %d: open, id %s", d.n, d.id)
	return nil
}

// isOpen reports whether a running process has a working instance of the disk.
func (d *disk) isOpen() bool { return d.store != nil && !d.ended && !d.host.dead }

// inBackground runs a task of the disk's store after a delay, if the disk is open then.
func (d *disk) inBackground(delay time.Duration, task func()) {
	d.host.server.later(delay, func() {
		if d.isOpen() {
			task()
			d.reopenIfEnded()
		}
	})
}

// leases is a store's clock for read leases. The simulation cannot block, so a caller that must
// wait gets an error and retries.
type leases struct{ *world }

var errWaits = errors.New("sim: the call would wait")

func (p leases) Now() time.Duration { return p.now }

func (leases) Wait(context.Context, time.Duration, <-chan struct{}) error { return errWaits }

// reopenIfEnded makes the server open the disk again if its instance has ended.
func (d *disk) reopenIfEnded() {
	if !d.isOpen() {
		return
	}
	r := d.store.Reports()[0]
	if d.judgeIntegrity(r.Integrity.CorruptBlocks, r.Integrity.DamagedPages); r.Online {
		return
	}
	d.ended, d.torn = true, d.tears
	d.host.tracef("disk %d: instance ended", d.n)
	d.host.server.reopen(d)
}

// close is the end of the process that had the disk open.
func (d *disk) close() {
	if d.store != nil {
		d.posted.finish()
		_ = d.store.Close() // of an ended instance: it reports why it ended
		d.store = nil
	}
}

// failSync makes the next sync of an image fail, which may lose its unsynced data.
func (d *disk) failSync() {
	d.tears = true
	d.arm("datasync head.img #1 eio")
}

// arm adds a fault written in the syntax of vfstest.Rule.
func (d *disk) arm(rule string) {
	d.host.excuses++
	if err := d.rules.Add(rule); err != nil {
		d.host.failf("%v", err)
	}
}

// hold makes operations of a kind hang until release.
func (d *disk) hold(k kind) {
	if d.held[k] == nil {
		d.held[k] = []func(){}
	}
}

func (d *disk) release(k kind) {
	list := d.held[k]
	d.held[k], d.one[k] = nil, false
	for _, f := range list {
		d.host.after(0, f)
	}
}

// calm cancels the host's armed faults and releases its stalled operations.
func (h *host) calm() {
	h.faultIn, h.port.rate = 0, 0
	h.limitDisks(0)
	for _, d := range h.disks {
		d.disarm()
		d.tears, d.missing, d.lag = false, false, 0
		d.roomAgain()
		for k := range kinds {
			d.release(k)
		}
	}
}

// holdNext makes only the next operation of a kind hang, until release.
func (d *disk) holdNext(k kind) {
	d.hold(k)
	d.one[k] = true
}

// do lets an operation take effect when it has passed the disk's queue.
func (d *disk) do(k kind, f func()) {
	if queue := d.speed.load(d.host.now, overhead); queue > 0 {
		d.host.after(queue, func() { d.serve(k, f) })
		return
	}
	d.serve(k, f)
}

// serve lets an operation take effect now or, if its kind is held or the disk is slow, later.
func (d *disk) serve(k kind, f func()) {
	if d.held[k] != nil && !(d.one[k] && len(d.held[k]) > 0) {
		d.held[k] = append(d.held[k], func() { d.serve(k, f) })
		return
	}
	if d.lag > 0 {
		d.host.after(d.host.between(0, d.lag), f)
		return
	}
	f()
}

// strike lets a fault happen before the n-th file operation from now.
func (h *host) strike(n int, fault func()) { h.faultIn, h.fault = n, fault }

// powerOff drops a random part of the unsynced data.
func (h *host) powerOff() {
	h.tracef("host %s: power cut", h.server.node)
	h.excuses += len(h.disks) // each may come back by itself
	h.dead, h.off, h.faultIn, h.boot = false, true, 0, block.NewUUID()
	for _, d := range h.disks {
		d.interrupt("a power cut")
		d.store, d.ended, d.torn = nil, false, false
		d.mem = d.mem.Crash(h.rand.Uint64() | 2)
		d.forget()
	}
}

// endProcess leaves everything that was written in the page cache.
func (h *host) endProcess() {
	h.dead, h.faultIn = false, 0
	for _, d := range h.disks {
		d.interrupt("a kill")
		d.store, d.ended = nil, false
		d.mem.Kill()
		d.forget()
	}
}

// forget drops the stalled operations of a process that has ended.
func (d *disk) forget() {
	for k := range d.held {
		if d.held[k] != nil {
			d.held[k] = []func(){}
		}
	}
	d.disarm()
	d.tears = false
}

// reopenAfter is the pause before an ended instance is followed by another.
const reopenAfter = 150 * time.Millisecond
