// Package meter measures the space of a disk's images, taking into account the blocks that they
// share. See DESIGN.md.
package meter

import (
	"maps"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/internal/usage"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Disk is the part of image.Disk that a Meter reads.
type Disk interface {
	Images() []block.VolumeID
	StatImage(block.VolumeID) (vfs.Info, error)
	ImageExtents(id block.VolumeID, dst []vfs.Extent, off int64) (int, error)
	ImageWritten(block.VolumeID) int64
	ChainUsage() []usage.Chain
	Reflink() bool
}

// Meter measures one disk, in repeated passes. It is not safe for concurrent use.
type Meter struct {
	groupSize int64
	relatives func(block.VolumeID) []block.VolumeID
	files     map[string]*file
	chains    map[string]*chain
	images    images // of the last pass
	jobs      []job  // unfinished; they take turns
	pass      int
}

// job is a measurement that proceeds in short steps.
type job interface{ step(Disk) (done bool) }

// New returns a Meter. relatives lists all volumes that may share blocks with a volume.
func New(g block.Geometry, relatives func(block.VolumeID) []block.VolumeID) *Meter {
	return &Meter{groupSize: g.GroupSize(), relatives: relatives, files: map[string]*file{}, chains: map[string]*chain{}}
}

// Measure makes one pass. It returns the used bytes of every image, and the Space of those that have
// been scanned. Jobs get the budget, or as long as the rest of the pass took if that is longer, and
// continue in the next pass.
func (m *Meter) Measure(d Disk, budget time.Duration) (used map[block.VolumeID]int64, spaces map[block.VolumeID]*Space) {
	began := time.Now()
	m.pass++
	var found []*file
	reshared := m.reshared()
	for _, c := range d.ChainUsage() {
		if m.observeChain(d, c, reshared); c.Base != nil {
			found = append(found, m.observe(d, *c.Base, false))
		}
	}
	m.scheduleFamilies(append(found, m.observePlain(d)...))
	maps.DeleteFunc(m.files, func(_ string, f *file) bool { return f.seen != m.pass })
	maps.DeleteFunc(m.chains, func(_ string, c *chain) bool { return c.seen != m.pass })
	m.workUntil(d, time.Now().Add(max(budget, time.Since(began))))
	return m.report()
}

// observe notes whether a file has changed.
func (m *Meter) observe(d Disk, now usage.File, log bool) *file {
	f := m.files[now.Name]
	if f == nil {
		f = &file{log: log}
		f.watch.log = f
		m.files[now.Name] = f
	}
	if f.seen = m.pass; f.observe(now, d.ImageWritten(now.Owner)) {
		f.changed = m.pass
	}
	return f
}

// observePlain returns the data files that are not bases, in the disk's order.
func (m *Meter) observePlain(d Disk) (found []*file) {
	for _, id := range d.Images() {
		name := id.String()
		if f := m.files[name]; f != nil && f.seen == m.pass {
			continue
		}
		if info, err := d.StatImage(id); err == nil { // otherwise it is logged, deleted or damaged
			found = append(found, m.observe(d, usage.File{Name: name, Info: info, Account: usage.Account{Owner: id}}, false))
		}
	}
	return found
}

// observeChain queues the jobs for a chain's layers.
func (m *Meter) observeChain(d Disk, now usage.Chain, reshared map[block.VolumeID]bool) {
	c := m.chains[now.Name]
	if c == nil {
		c = new(chain)
		m.chains[now.Name] = c
	}
	c.Chain, c.seen = now, m.pass
	if s := c.outdated(); s != nil {
		m.jobs = append(m.jobs, s)
	}
	queue := func(j job) {
		if c.jobs = append(c.jobs, j); len(c.jobs) == 1 {
			m.jobs = append(m.jobs, c)
		}
	}
	for _, log := range slices.Backward(now.Logs) {
		f := m.observe(d, log, true)
		if s := m.dueScan([]*file{f}); s != nil {
			queue(s)
		}
		if f.watch.suspected = f.watch.suspected || reshared[f.Owner]; f.watch.due(len(now.Logs)) {
			queue(&f.watch)
		}
	}
}

// reshared returns the relatives of the data files whose last scan found a change in their reflinks.
func (m *Meter) reshared() map[block.VolumeID]bool {
	found := map[block.VolumeID]bool{}
	for _, f := range m.files {
		if f.reshared && !f.log && !found[f.Owner] {
			found[f.Owner] = true
			for _, id := range m.relatives(f.Owner) {
				found[id] = true
			}
		}
		f.reshared = false
	}
	return found
}

// scheduleFamilies groups the data files that may share blocks, and queues their scans.
func (m *Meter) scheduleFamilies(files []*file) {
	byOwner := make(map[block.VolumeID][]*file, len(files))
	for _, f := range files {
		byOwner[f.Owner] = append(byOwner[f.Owner], f)
	}
	for _, first := range files {
		if first.grouped == m.pass {
			continue
		}
		first.grouped = m.pass
		family := []*file{first}
		for _, id := range m.relatives(first.Owner) {
			for _, f := range byOwner[id] {
				if f.grouped != m.pass {
					f.grouped, family = m.pass, append(family, f)
				}
			}
		}
		if s := m.dueScan(family); s != nil {
			m.jobs = append(m.jobs, s)
		}
	}
}

// dueScan returns a scan of a family that may have changed, or nil. A running scan is never restarted,
// or a large and busy family would never be measured.
func (m *Meter) dueScan(family []*file) *scan {
	due, scanning := false, false
	for _, f := range family {
		if f.familySize != len(family) {
			f.familySize, f.changed = len(family), m.pass
		}
		f.due = f.due || f.needsScan(m.pass-f.changed)
		due, scanning = due || f.due, scanning || f.scanning
	}
	if !due || scanning {
		return nil
	}
	s := &scan{groupSize: m.groupSize}
	for _, f := range family {
		f.due, f.scanning, f.drift, f.driftAge = false, true, 0, 0
		s.cursors = append(s.cursors, &cursor{file: f, tallies: map[block.VolumeID]*tally{}})
	}
	return s
}

// workUntil works on the queued jobs. One that the deadline interrupts goes last, so that a large
// family does not hold up the others.
func (m *Meter) workUntil(d Disk, deadline time.Time) {
	for late := false; len(m.jobs) > 0 && !late; {
		j := m.jobs[0]
		done := j.step(d)
		if late = !time.Now().Before(deadline); late && !done {
			m.jobs = append(m.jobs, j)
		}
		if late || done {
			m.jobs[0], m.jobs = nil, m.jobs[1:]
		}
	}
}
