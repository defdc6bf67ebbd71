package chaos

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/test/chaos/internal/trial"
)

// kept is how many snapshots, and how many backups, a user has before it deletes the oldest.
const kept = 2

// user writes to one volume, and runs one operation on it after another. A clone or a restored
// volume takes the volume's place.
type user struct {
	*run
	name     string
	random   *rand.Rand
	serial   int
	replicas int

	volume    *volume
	previous  *volume // detached
	snapshots []*volume
	backups   []backup
	// bases are the models of the snapshots that backups took, by name.
	bases map[string]content
}

type backup struct {
	content
	id string
}

type operation struct {
	name string
	do   func(*user)
}

var operations = []operation{
	{"snapshot", (*user).snapshot}, {"clone", (*user).clone}, {"revert", (*user).revert},
	{"resize", (*user).resize}, {"policy", (*user).changePolicy}, {"scrub", (*user).scrub},
	{"backup", (*user).backUp}, {"restore", (*user).restore}, {"repeat", (*user).repeat},
}

func (r *run) newUser(name string, random *rand.Rand) *user {
	u := &user{run: r, name: name, random: random, replicas: 2 + random.IntN(2), bases: map[string]content{}}
	u.volume = r.create(u.newName("volume"), u.replicas)
	return u
}

func (u *user) newName(kind string) string {
	u.serial++
	return fmt.Sprintf("%s-%s-%d", u.name, kind, u.serial)
}

// work runs all operations in a random order, again and again.
func (u *user) work() {
	for {
		for _, i := range u.random.Perm(len(operations)) {
			u.writeFor(time.Second + time.Duration(u.random.Int64N(int64(2*time.Second))))
			for u.calm.Load() {
				u.writeFor(time.Second)
			}
			if u.stopping.Load() {
				return
			}
			u.operate(operations[i].name, func() { operations[i].do(u) })
		}
	}
}

func (r *run) operate(name string, do func()) {
	r.active.Add(1)
	do()
	r.active.Add(-1)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.completed[name]++
}

// pauseOperations waits until only the writers are left. Clearing calm resumes the operations.
func (r *run) pauseOperations() {
	r.calm.Store(true)
	r.Await("the operations in progress finish", func() error {
		if n := r.active.Load(); n > 0 {
			return fmt.Errorf("%d are left", n)
		}
		return nil
	})
}

func (r *run) allOperationsRan() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.completed) <= len(operations) { // and drains
		return fmt.Errorf("only these have: %v", r.completed)
	}
	return nil
}

func (u *user) writeFor(d time.Duration) { u.volume.during(u.random, func() { u.Pass(d) }) }

// command runs a command while the user's volume is in use.
func (u *user) command(args ...string) { u.volume.during(u.random, func() { u.do(args...) }) }

// derive runs a command that creates the snapshot or clone name from the volume in use, and returns
// it attached.
func (u *user) derive(name string, command ...string) (v *volume) {
	var err error
	states := u.volume.capture(u.random, func() { _, err = u.try(command...) })
	if trial.HasCode(err, "exists") { // an attempt timed out, and the volume has changed since it finished
		u.remove(command[0], "delete", name)
		return u.derive(name, command...)
	}
	u.Must(err)
	u.volume.during(u.random, func() {
		v = u.attach(name)
		v.content = u.match(name, v.readAll(), states...)
	})
	return v
}

// repeat takes a snapshot twice under one name. The second call must not return the first one's content.
func (u *user) repeat() {
	name := u.newName("repeated")
	command := []string{"snapshot", "create", u.volume.name, name}
	u.derive(name, command...).detach()
	u.derive(name, command...).detach()
	u.remove("snapshot", "delete", name)
}

func (u *user) snapshot() {
	name := u.newName("snapshot")
	s := u.derive(name, "snapshot", "create", u.volume.name, name)
	u.snapshots = append(u.snapshots, s)
	u.volume.during(u.random, func() {
		s.detach()
		if oldest := u.snapshots[0]; len(u.snapshots) > kept {
			oldest.verify()
			u.remove("snapshot", "delete", oldest.name)
			u.snapshots = u.snapshots[1:]
		}
	})
}

func (u *user) clone() {
	name := u.newName("clone")
	command := []string{"volume", "create", name, "--replicas", fmt.Sprint(u.replicas), "--from"}
	if len(u.snapshots) == 0 || u.random.IntN(2) == 0 {
		u.switchTo(u.derive(name, append(command, u.volume.name)...))
		return
	}
	s := pick(u.random, u.snapshots)
	u.command(append(command, s.name)...)
	u.adopt(name, s.content)
}

// adopt switches to a new volume that must have the given content.
func (u *user) adopt(name string, want content) {
	v := u.attach(name)
	v.content = want.fork()
	v.verify()
	u.switchTo(v)
}

// switchTo makes v the volume in use, and deletes the one before the last.
func (u *user) switchTo(v *volume) {
	oldest := u.previous
	u.previous, u.volume = u.volume, v
	v.during(u.random, func() {
		u.previous.detach()
		if oldest == nil {
			return
		}
		oldest.verify()
		for _, s := range query[[]volumeView](u.run, "snapshot", "list", "--volume", oldest.name) {
			if strings.HasPrefix(s.Name, "backup-") {
				u.remove("snapshot", "delete", s.Name)
			}
		}
		u.remove("volume", "delete", oldest.name)
	})
}

func (u *user) revert() {
	v := u.volume
	own := slices.DeleteFunc(slices.Clone(u.snapshots), func(s *volume) bool { return s.source != v.id })
	if len(own) == 0 {
		u.snapshot()
		u.writeFor(time.Second)
		own = u.snapshots[len(u.snapshots)-1:]
	}
	s := pick(u.random, own)
	v.detach()
	u.do("snapshot", "revert", v.name, s.name, "--yes", v.name)
	v.log = s.fork().log // the size stays
	v.attach()
	v.verify()
}

func (u *user) resize() {
	v := u.volume
	size := v.size + (1+u.random.Int64N(256))*blockSize
	u.command("volume", "resize", v.name, "--size", fmt.Sprint(size))
	v.disconnect()
	v.connect()
	v.size = size
	v.verify()
}

// changePolicy alternates between two and three replicas. One would not survive the faults.
func (u *user) changePolicy() {
	u.replicas = 5 - u.replicas
	u.command("volume", "set", u.volume.name, "--replicas", fmt.Sprint(u.replicas),
		"--durability", pick(u.random, []string{"flush", "write-through"}),
		"--spread", pick(u.random, []string{"rack", "node"}))
}

// scrub fails if blocks are lost or conflict. During a fault it may be partial.
func (u *user) scrub() { u.command("volume", "scrub", u.volume.name) }

// backUp checks every backup that the command adds. A repeated command may add several.
func (u *user) backUp() {
	v := u.volume
	var created backupView
	states := v.capture(u.random, func() { created = query[backupView](u.run, "backup", "create", v.name, "--init") })
	v.during(u.random, func() {
		for _, b := range query[[]backupView](u.run, "backup", "list", "--volume", v.id) {
			if _, known := u.bases[b.SnapshotName]; !known && b.State == "finished" {
				model := u.match("backup "+b.ID, u.download(b.ID), states...).fork()
				u.backups, u.bases[b.SnapshotName] = append(u.backups, backup{model, b.ID}), model
			}
		}
		if _, listed := u.bases[created.SnapshotName]; !listed {
			u.Failf("backup %s of %s is not listed as finished", created.ID, v.name)
		}
		for ; len(u.backups) > kept; u.backups = u.backups[1:] {
			u.remove("backup", "delete", u.backups[0].id)
		}
	})
}

func (r *run) download(id string) []byte {
	file := filepath.Join(r.Dir, id+".raw")
	r.do("backup", "restore", id, "--file", file)
	data, err := os.ReadFile(file)
	r.Must(err)
	r.Must(os.Remove(file))
	return data
}

func (u *user) restore() {
	if len(u.backups) == 0 {
		u.backUp()
	}
	b, name := pick(u.random, u.backups), u.newName("restored")
	u.command("backup", "restore", b.id, name, "--replicas", fmt.Sprint(u.replicas))
	u.adopt(name, b.content)
}

// drainDisks empties one disk or server after another, and puts each back into service.
func (r *run) drainDisks(random *rand.Rand) {
	for ; !r.stopping.Load(); r.Pass(time.Duration(5+random.IntN(10)) * time.Second) {
		d := pick(random, r.disks())
		command := pick(random, [][]string{{"disk", "drain", d.id}, {"node", "drain", d.node.Node}})
		r.draining.Store(true)
		if !r.calm.Load() && !r.disturbsFault(d, command[0] == "node") {
			r.operate("drain", func() {
				r.awaitDrain(command)
				r.do(append(command, "--undo")...)
			})
		}
		r.draining.Store(false)
	}
}

// awaitDrain runs a drain command to its end. If a second server lags during a fault, no server can
// take the vote of a drained node. The command then fails, and an operator would repeat it.
func (r *run) awaitDrain(command []string) {
	r.Await("the drained node hands over its vote", func() error {
		_, err := r.try(append(command, "--wait")...)
		if r.victim.Load() == nil || !trial.HasCode(err, "precondition") || !strings.Contains(err.Error(), "cannot hand over its vote") {
			r.Must(err)
		}
		return err
	})
}

// disturbsFault reports whether a drain of the disk, or of its whole server, would take away the
// data that the current fault is meant to hit.
func (r *run) disturbsFault(d *disk, wholeServer bool) bool {
	if !r.pinned.Load() {
		return r.victim.Load() == d.node
	}
	for _, m := range r.show(r.quiet.name).Members {
		if m.DiskID == d.id || wholeServer && m.Node == d.node.Node {
			return true
		}
	}
	return false
}

// pinQuietVolume keeps drains away from the quiet volume until the current fault ends, and returns
// one of its disks.
func (r *run) pinQuietVolume(random *rand.Rand) *disk {
	r.pinned.Store(true)
	r.Await("the current drain ends", func() error {
		if r.draining.Load() {
			return errors.New("it is still running")
		}
		return nil
	})
	return r.chooseDisk(r.quiet, random)
}
