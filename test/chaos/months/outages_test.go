package months

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// duringOutage is the number of operations that run before an outage ends.
const duringOutage = 6

func (d *disk) foreignFile() string { return filepath.Join(d.path, "foreign") }

// addForeignFile lets another program take up to size bytes of a disk.
func (w *world) addForeignFile(d *disk, size int64) {
	file, err := os.OpenFile(d.foreignFile(), os.O_CREATE|os.O_WRONLY, 0o600)
	w.Must(err)
	defer file.Close()
	for step := int64(mib); step >= 4096; step /= 16 {
		for d.foreign+step <= size && unix.Fallocate(int(file.Fd()), 0, d.foreign, step) == nil {
			d.foreign += step
		}
	}
	w.Note("another program has taken %d MiB of %v", d.foreign/mib, d)
	w.focus, d.neededAt = d, time.Now()
	w.look()
}

func (w *world) removeForeignFile(d *disk) {
	w.Note("the other program leaves %v", d)
	w.Must(os.RemoveAll(d.foreignFile()))
	w.focus, d.foreign = nil, 0
	w.look()
}

// crowdDisk leaves one disk little room, but enough for the writes.
func (w *world) crowdDisk() {
	d := oneOf(w, w.disks...)
	w.addForeignFile(d, d.bytes(oneOf(w, 0.93, 0.98))-d.used())
	on(isVolume, (*world).deleteByMistake)(w)
	w.perform(w.draw())
	w.removeForeignFile(d)
}

// fillDisk does on a disk without a free block what must work there. Mostly it fills all disks, so
// that no data can move out of the way.
func (w *world) fillDisk() {
	full := w.disks
	if w.oneIn(3) {
		full = []*disk{oneOf(w, w.disks...)}
	}
	for _, step := range []func(*world){
		on(isVolume, (*world).trim), // first, or the other program could take what a deletion leaves of the ballast
		on(func(v *volume) bool { return isVolume(v) && w.guaranteed(v) }, (*world).rewrite),
		on(isSnapshot, (*world).deleteSnapshot),
		on(isVolume, (*world).delete),
	} {
		for _, d := range full {
			w.addForeignFile(d, 2*diskSize)
		}
		step(w)
	}
	for _, d := range full {
		w.removeForeignFile(d)
	}
}

// prepareOutage waits until the quorum and the neighbours can spare a server. It also stops the
// consumers of volumes that may become unavailable, since nothing could confirm their detach later.
func (w *world) prepareOutage() {
	w.await(finishes, w.workIsDone)
	for _, n := range w.neighbours {
		if w.seen.find(n.id).misplaced() {
			w.heal()
		}
	}
	w.await(finishes, func() error {
		if s := w.seen.status; len(s.GetVoters()) < 3 || !strings.Contains(s.GetFaultTolerance(), "; survives") {
			return errors.New(s.GetFaultTolerance())
		}
		return nil
	})
	for _, v := range w.usable(isVolume) {
		if v.replicas == 1 || len(w.seen.find(v.id).inSync) < 2 {
			w.detach(v)
		}
	}
}

// serverAway stops a server, which returns with its disks, and perhaps reinstalled.
func (w *world) serverAway() {
	w.prepareOutage()
	n := oneOf(w, w.nodes...)
	w.do("maintenance start", n.Node)
	w.stopServer(n)
	w.awaitDisks()
	on(isVolume, (*world).update)(w)
	w.do("maintenance end", n.Node)
	w.liveOn(duringOutage)
	if w.oneIn(2) {
		w.await(finishes, w.workIsDone)
	}
	if w.oneIn(2) {
		w.reinstall(n, w.do("node readmit", n.Node))
	}
	w.startServer(n)
}

// reinstall empties a stopped server's --data, and gives it the token in a command's output.
func (w *world) reinstall(n *node, output string) {
	data := filepath.Join(n.Dir, "data")
	w.Must(errors.Join(os.RemoveAll(data), os.Mkdir(data, 0o700)))
	n.Token = w.decode(output).Token
	n.Join = strings.Join(those(w.Servers(), func(address string) bool { return address != n.MetadataAddress() }), ",")
}

// chooseVictim returns a disk that is about to die. One volume that has no other gets a backup.
func (w *world) chooseVictim() *disk {
	d := oneOf(w, w.disks...)
	if v := w.pick(func(v *volume) bool { return isVolume(v) && slices.Equal(w.seen.find(v.id).disks, []*disk{d}) }); v != nil {
		w.backUp(v)
	}
	w.prepareOutage()
	w.Note("%v dies", d)
	d.dead = true
	return d
}

func (w *world) deadDisk() {
	d := w.chooseVictim()
	const shutdown, withoutFlush = 0x8004587d, 2 // FS_IOC_SHUTDOWN, of both XFS and ext4
	root, err := os.Open(d.path)
	w.Must(err)
	w.Must(errors.Join(unix.IoctlSetPointerInt(int(root.Fd()), shutdown, withoutFlush), root.Close()))
	w.liveWithLoss()
	w.do("disk replace", d.id, w.newDisk(d.node, oneOf(w, "xfs", "ext4")).path)
	w.discardDisk(d)
	w.awaitDisks()
}

// deadMachine removes a server for good. A new one then takes its name.
func (w *world) deadMachine() {
	d := w.chooseVictim()
	n := d.node
	w.stopServer(n)
	w.liveWithLoss()
	w.do("node drain", n.Node)
	w.heal()
	w.do("node drain", n.Node, "--wait")
	w.must(w.cli("node remove", n.Node), "not_found")
	w.discardDisk(d)
	w.newDisk(n, oneOf(w, "xfs", "ext4"))
	w.reinstall(n, w.do("token create"))
	w.startServer(n)
}

// liveWithLoss goes on without a dead disk. What had no other replica is restored or purged.
func (w *world) liveWithLoss() {
	w.awaitDisks()
	w.liveOn(duringOutage)
	w.await(finishes, w.workIsDone)
	for _, b := range slices.Backward(w.backups) {
		if isVolume(b.volume) && !w.seen.find(b.volume.id).available() {
			w.restoreLost(b.volume, b)
		}
	}
	for _, o := range w.seen.liveObjects() {
		if !o.available() {
			w.deleteObject(o)
		}
	}
	for _, v := range those(w.volumes, isDeleted) {
		if !w.seen.find(v.id).available() {
			w.purge(v)
		}
	}
}

// restoreLost makes room for a restore in place, and does so again if a rebuild takes that.
func (w *world) restoreLost(v *volume, b *backup) {
	for n := (want{bytes: v.size(), servers: v.replicas}); w.makeRoom(n); {
		w.restoreInPlace(v, b)
		if w.look(); w.seen.find(v.id).available() {
			w.verify(v)
			return
		}
		if w.obstacle(n) == nil {
			w.Must(finishes.broken("%s is lost, and cannot be restored in place", v.name))
		}
	}
}

// staleReplica stops the two servers of a volume in turn, and gives up the writes in between.
func (w *world) staleReplica() {
	w.prepareOutage()
	w.do("rebalance pause")
	w.do("maintenance start")
	w.look()
	on(func(v *volume) bool {
		o := w.seen.find(v.id)
		return isVolume(v) && v.replicas == 2 && len(o.disks) == 2 && len(o.inSync) == 2 && o.target == nil &&
			w.room(w.tightest(v), roomy) > 0
	}, (*world).loseWrites)(w)
	w.do("maintenance end")
	w.do("rebalance resume")
}

func (w *world) loseWrites(v *volume) {
	for _, n := range w.neighbours { // they would not survive two failures
		w.await(unblocked, func() error {
			if !n.paused.TryLock() {
				return fmt.Errorf("a write to %s waits", n.name)
			}
			return nil
		})
		defer n.paused.Unlock()
	}
	disks, old := w.seen.find(v.id).inSync, v.content
	w.stopServer(disks[0].node)
	w.write(v, w.stretch(v.content, mib))
	w.detach(v)
	w.stopServer(disks[1].node)
	w.startServer(disks[0].node)
	next, _ := w.rewritten(v, old, sameStore)
	v.change(next, func() { w.do("volume declare-lost", v.name, "--replica", disks[0].id, "--yes", v.name) })
	w.verify(v)
	w.startServer(disks[1].node)
}
