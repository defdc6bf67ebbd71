package chaos

import (
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/test/internal/rig"
)

const (
	// namedWithin is the age from which `gabion status` must name a fault.
	namedWithin = 30 * time.Second
	faultLasts  = 42 * time.Second
	// relearnedWithin is how long a new Raft leader may take to name it again. A drain of the leader
	// can transfer the leadership at any time.
	relearnedWithin = 15 * time.Second
)

const anyObject = "any object"

// object is how the status names a server or a disk.
func (n *node) object() string { return "node " + n.Node }
func (d *disk) object() string { return "disk " + d.id }

func (d *disk) image(volumeID string) string {
	return filepath.Join(d.Point, "volumes", volumeID, "head.img")
}

// expectCause lets a fault that has just begun last. From namedWithin on, every status must have a
// cause of one of the kinds for the object, unless the leader is new. The last status must have one.
func (r *run) expectCause(object string, kinds ...string) { r.watchCause(faultLasts, object, kinds) }

// awaitCause is expectCause for a fault that the operator must end. It returns once that is named.
func (r *run) awaitCause(object string, kinds ...string) { r.watchCause(0, object, kinds) }

func (r *run) watchCause(lasts time.Duration, object string, kinds []string) {
	var first time.Duration
	var leader string
	dueFrom := namedWithin
	for began := time.Now(); ; r.Pass(2 * time.Second) {
		age := time.Since(began)
		status, kind := query[statusView](r, "status"), ""
		r.Note("leader: %s; causes: %v", status.Leader, status.Causes)
		if leader != "" && status.Leader != leader {
			dueFrom = min(max(dueFrom, time.Since(began)+relearnedWithin), timeout)
		}
		leader = status.Leader
		for _, c := range status.Causes {
			if (object == anyObject || c.Object == object) && slices.Contains(kinds, c.Kind) {
				kind = c.Kind
			}
		}
		if kind != "" && first == 0 {
			first = time.Since(began)
		}
		switch {
		case age >= dueFrom && kind == "":
			r.Failf("after %v the status has no cause %s for %s, only %v", dueFrom, strings.Join(kinds, " or "), object, status.Causes)
		case kind != "" && time.Since(began) >= lasts:
			r.Report("  the status has %s, and first named the fault after %.0fs", kind, first.Seconds())
			return
		}
	}
}

func (r *run) awaitAllIsWell() {
	r.Await("the cluster heals", func() error {
		out, err := r.Gabion(r.Ctx, "status")
		if err == nil && !strings.Contains(out, "All is well") {
			err = errors.New(out)
		}
		return err
	})
}

// scrub repeats a scrub until one covers all replicas, and returns the number of repaired blocks.
// The command fails if blocks are lost or conflict.
func (r *run) scrub(name string) (repaired int) {
	r.Await("a scrub of "+name+" is complete", func() error {
		result := query[struct {
			Repaired int
			Partial  bool
		}](r, "volume", "scrub", name)
		if repaired += result.Repaired; result.Partial {
			return errors.New("it is partial")
		}
		return nil
	})
	return repaired
}

// verifyReplicas compares the image of each replica with the model. The volume must be idle.
func (v *volume) verifyReplicas() {
	v.Await("the replicas of "+v.name+" stay in place", func() error {
		before := v.do("volume", "map", v.name)
		state := v.show(v.name)
		err := v.compareImages(state, decode[[]placedRange](v.run, before))
		// Balancing may move a replica at any time, and then deletes the old image.
		if err != nil && before == v.do("volume", "map", v.name) && slices.Equal(state.Members, v.show(v.name).Members) {
			v.Failf("a replica of %s (%s) differs from the model: %w", v.name, v.id, err)
		}
		return err
	})
}

type placedRange struct {
	Offset, Length int64
	Nodes          []string
}

func (v *volume) compareImages(state volumeView, ranges []placedRange) error {
	if len(ranges) == 0 {
		return errors.New("it has no allocated range")
	}
	for _, placed := range ranges {
		if len(placed.Nodes) < state.Replicas {
			return fmt.Errorf("offset %d is only on %v, want %d replicas", placed.Offset, placed.Nodes, state.Replicas)
		}
		for offset, end := placed.Offset, placed.Offset+placed.Length; offset < end; offset += groupSize {
			for _, name := range placed.Nodes {
				if err := v.compareGroup(state, name, offset, min(groupSize, end-offset)); err != nil {
					return err
				}
			}
		}
	}
	return nil
}

// compareGroup checks a server's replica of one extent group. The map names no disks, so if the
// volume uses several of that server, one of them must have the data.
func (v *volume) compareGroup(state volumeView, server string, offset, length int64) error {
	failures := []error{fmt.Errorf("%s lacks the extent group at %d", server, offset)}
	for _, m := range state.Members {
		if m.Node != server {
			continue
		}
		d, data := v.disk(m.DiskID), make([]byte, length)
		image, err := os.Open(d.image(v.id))
		if err == nil {
			if _, err = image.ReadAt(data, offset); err == io.EOF { // the rest is a hole
				err = nil
			}
			image.Close()
		} else if os.IsNotExist(err) { // a logged snapshot
			err = rig.ReadReplica(d.Point, v.id, data, offset)
		}
		if err == nil {
			err = v.log.Read(offset).Returned(data)
		}
		if err == nil {
			return nil
		}
		failures = append(failures, fmt.Errorf("%v, which is %s: %w", d, m.State, err))
	}
	return errors.Join(failures...)
}

// verifyEverything checks each volume, snapshot and backup, and that there are no others.
func (r *run) verifyEverything() {
	volumes, bases := map[string]*volume{}, map[string]content{}
	known := []*volume{r.steady, r.quiet}
	for _, u := range r.users {
		known = append(append(known, u.volume, u.previous), u.snapshots...)
		maps.Copy(bases, u.bases)
		for _, b := range u.backups {
			r.do("backup", "verify", b.id)
			r.match("backup "+b.id, r.download(b.id), b.content)
		}
	}
	for _, v := range known {
		if v != nil {
			volumes[v.name] = v
		}
	}
	all := r.listAll()
	var tasks []<-chan struct{}
	for _, listed := range all {
		v := volumes[listed.Name]
		delete(volumes, listed.Name)
		if model, ok := bases[listed.Name]; ok {
			v = &volume{run: r, name: listed.Name, content: model}
		}
		if v == nil {
			r.Failf("%s should not exist", listed.Name)
		}
		tasks = append(tasks, r.Start(func() {
			if repaired := r.scrub(v.name); repaired > 0 {
				r.Failf("the final scrub of %s repaired %d blocks", v.name, repaired)
			}
			v.verify()
			v.verifyReplicas()
		}))
		if len(tasks) >= 4 { // at a time
			r.Join(tasks[len(tasks)-4])
		}
	}
	for _, done := range tasks {
		r.Join(done)
	}
	for name := range volumes {
		r.Failf("%s is not listed", name)
	}
	r.Report("every replica of %d volumes and snapshots is scrubbed and equals the model", len(all))
}
