package sim

import (
	"context"
	"maps"
	"slices"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/storagenode/adapt"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// Disks that return to an earlier state, and the driver's part in the stamps that reveal them.

func (v *volume) storeStamp(a core.StoreStamp) {
	m, g := a.Replica.Handle, v.core.Generation()
	v.call(records, m, func() error {
		err := handleOf(m).StoreStamp(context.Background(), g, a.Stamp)
		v.tracef("disk %d: stamp %d: %s", diskOf(m), a.Stamp, outcome(err))
		l, d := v.net.ledger(v.id), handleOf(m).disk
		delete(l.records, d)
		l.stamps[d] = max(l.stamps[d], uint64(a.Stamp)) // a failed call may have stored it too
		return err
	}, func(err error) { v.event(func(c *core.Core) { c.StampStored(a, err) }) })
}

func (v *volume) reportStamps(a core.ReportStamps) {
	life := v.life
	cmd := &metapb.Command{Kind: &metapb.Command_ReportStamps{ReportStamps: adapt.StampsRequest(a)}}
	v.propose("report-stamps", cmd, func(r metadata.Result, err error) {
		if err == nil {
			err = r.Err
		}
		v.post(life, func() { v.event(func(c *core.Core) { c.StampsReported(a, err) }) })
	})
}

// backupKind is the way in which a disk is copied and put back.
type backupKind int

const (
	frozenImage backupKind = iota // a snapshot of the frozen file system, which is mounted anew
	deviceImage                   // a snapshot of the device, without the page cache
	// inPlace copies the files and the state directory back under a stopped server. Without a reboot,
	// the disk's open instance seems to continue.
	inPlace
	backupKinds
)

func (k backupKind) String() string {
	return [...]string{"frozen image", "device image", "in place"}[k]
}

// backup is an earlier state of some disks of one host.
type backup struct {
	host   *host
	kind   backupKind
	disks  []*disk
	mems   []*vfstest.Mem
	stamps map[*disk]uint64 // in a random run, those of the volume's replicas at the time
}

func (h *host) backUp(kind backupKind, disks ...*disk) *backup {
	b := &backup{host: h, kind: kind, disks: slices.Clone(disks)}
	for _, d := range disks {
		h.tracef("disk %d: backed up: %s", d.n, kind)
		switch kind {
		case frozenImage:
			b.mems = append(b.mems, d.mem.Crash(1))
		case deviceImage:
			b.mems = append(b.mems, d.mem.Crash(h.rand.Uint64()|2))
		default:
			b.mems = append(b.mems, d.mem.Backup())
		}
	}
	return b
}

// restore puts the backup in place of its disks. Their server must not be running.
func (b *backup) restore() {
	b.host.server.net.rolledBack = true
	for i, d := range b.disks {
		b.host.tracef("disk %d: rolled back: %s", d.n, b.kind)
		b.host.count("rollback: %s", b.kind)
		capacity := d.space().Capacity
		d.mem, d.torn, d.rolledBack = b.mems[i].Backup(), false, true
		d.mem.SetCapacity(capacity)
		clear(d.unsynced)
	}
}

// rollbacks is the state of the rollback fault in a random run.
type rollbacks struct {
	backups []*backup
	// server is the only one whose disks are rolled back. A closed snapshot notices that only when it
	// is opened, so a second server could take its last replica.
	server *server
	recent bool // the volume may not have recovered from the last rollback
	// unwitnessed is set if no stamp in the metadata reveals the last rollback. Only the other
	// replicas do, so they must stay reachable; see server/primary/STAMPS.md.
	unwitnessed bool
}

// backUp copies one disk or all disks of each server.
func (f *faults) backUp() {
	for _, s := range f.net.servers {
		disks := s.host.disks
		if f.chance(50) {
			disks = []*disk{oneOf(f.rand, disks...)}
		}
		if !slices.ContainsFunc(disks, func(d *disk) bool { return d.id.IsZero() }) {
			b := s.host.backUp(backupKind(f.rand.IntN(int(backupKinds))), disks...)
			b.stamps = maps.Clone(f.net.ledger(f.id).stamps)
			f.past.backups = append(f.past.backups, b)
		}
	}
}

// rollBack restores any earlier backup of the victim, if other servers have all its data.
func (f *faults) rollBack() {
	s := f.weak()
	own := slices.DeleteFunc(slices.Clone(f.past.backups), func(b *backup) bool { return b.host != s.host })
	if len(own) == 0 || f.past.server != nil && f.past.server != s || !f.whole() || !f.dispensable(s) {
		f.backUp()
		return
	}
	f.past.server, f.past.recent = s, true
	if f.chance(50) {
		s.kill()
	} else {
		s.cutPower()
	}
	b := oneOf(f.rand, own...)
	b.restore()
	if f.past.unwitnessed = !f.witnessed(b); f.past.unwitnessed {
		f.net.join(s)
	}
	f.startAgain(s)
}

// mayHoldLastReplica reports whether another server's rollback may have destroyed a replica of a
// closed snapshot or clone, which still counts as in sync.
func (f *faults) mayHoldLastReplica(s *server) bool {
	return f.past.server != nil && f.past.server != s && len(f.made) > 0
}

// witnessed reports whether the metadata has a later stamp for every replica in the backup.
func (f *faults) witnessed(b *backup) bool {
	return !slices.ContainsFunc(f.view().ReplicaRecords(f.id), func(m *metapb.Replica) bool {
		d := f.net.disk(diskID(m.DiskId))
		return m.Stamp <= b.stamps[d] && slices.Contains(b.disks, d)
	})
}

// mayPartition reports whether the network may fail now, and if so notes that it does.
func (f *faults) mayPartition() bool {
	if f.past.unwitnessed && f.recoversFromRollback() {
		return false
	}
	f.parted = true
	return true
}

// recoversFromRollback reports whether the other servers must keep running. They are the only
// witnesses of a rollback by a few seconds.
func (f *faults) recoversFromRollback() bool {
	f.past.recent = f.past.recent && !f.whole()
	return f.past.recent
}

// dispensable reports whether every extent group of every volume is in sync on another server, and
// is not about to be marked out there by a running takeover or a network fault. Once the volume
// has had a single replica, faults hit several servers at once, so none is dispensable.
func (f *faults) dispensable(s *server) bool {
	if f.replicas == 1 || grantedTo(f.view().Grant(f.id)) == "granted" {
		return false
	}
	elsewhere := func(id string) bool {
		d := f.net.disk(diskID(id))
		mute := slices.ContainsFunc(f.primary().links, func(l *link) bool { return l.disk == d && l.mute })
		return d.host != s.host && !d.broken && !mute && !f.net.route(f.primary(), d.host.server).cut
	}
	for id := range volumesOf(f.view()) {
		for r := range f.view().ExtentGroups(id) {
			if !slices.ContainsFunc(inSync(f.view(), id, r), elsewhere) {
				return false
			}
		}
	}
	return true
}
