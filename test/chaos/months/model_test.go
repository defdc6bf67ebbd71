package months

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"io"
	"slices"
	"time"
)

const (
	mib         = 1 << 20
	pageSize    = 8 << 10
	pagesPerMiB = mib / pageSize
)

// page is the model of 8 KiB. The zero value is a hole.
type page struct {
	data uint32 // determines the bytes; 0 stands for zeros
	// store names the change that stored the page. A volume and its snapshots need one block for
	// each distinct store at an offset.
	store uint32
}

// content is the model of a volume, snapshot or backup. It is never changed in place.
type content []page

func (c content) size() int64 { return int64(len(c)) * pageSize }

func (c content) at(i int) page {
	if i < len(c) {
		return c[i]
	}
	return page{}
}

// render fills p with the bytes from page first on. They compress well, to keep backups cheap.
func (c content) render(p []byte, first int) []byte {
	clear(p)
	for i := range len(p) / pageSize {
		if b, data := p[i*pageSize:][:pageSize], c[first+i].data; data != 0 {
			binary.BigEndian.PutUint64(b, uint64(data)<<32|uint64(first+i))
			for n := 8; n < pageSize; n *= 2 {
				copy(b[n:], b[:n])
			}
		}
	}
	return p
}

// compare reads everything, and returns the first difference.
func (c content) compare(from io.ReaderAt) error {
	got, want := make([]byte, mib), make([]byte, pageSize)
	for i := range c {
		if i%pagesPerMiB == 0 {
			if _, err := from.ReadAt(got, int64(i)*pageSize); err != nil {
				return err
			}
		}
		if b := got[i%pagesPerMiB*pageSize:][:pageSize]; !bytes.Equal(b, c.render(want, i)) {
			return fmt.Errorf("offset %d has %x…%x, want %x", i*pageSize, b[:8], b[pageSize-8:], want[:8])
		}
	}
	return nil
}

// stored returns the bytes that states of one volume need together. If it is padded, the holes of
// the first take space too.
func stored(padded bool, states ...content) (total int64) {
	for n, c := range states {
		for i, p := range c {
			shared := slices.ContainsFunc(states[:n], func(earlier content) bool { return earlier.at(i).store == p.store })
			if !shared && (p.store != 0 || padded && n == 0) {
				total += pageSize
			}
		}
	}
	return total
}

// volume is a volume, or a snapshot that a user took.
type volume struct {
	content
	name, id string
	claim    string  // if CSI created it
	source   *volume // of a snapshot
	replicas int
	holds    int // see hold

	preallocated bool
	padded       bool // it may store zeros for its holes, because it or its origin was preallocated
	clone        bool
	standby      bool // it is or was one, so the cluster has taken snapshots of it
	followed     bool // it has had a standby, which a second one would take for a rival
	neighbour    bool // operations leave it alone

	export    string // empty while it is detached
	deleted   bool
	keptUntil time.Time // if it is deleted
	trimmedAt time.Time
	history   []state
}

// state is a content, and the time of the change that led to it.
type state struct {
	content
	began, ended time.Time
}

// footprint is the space of one replica, without snapshots.
func (v *volume) footprint() int64 { return stored(v.padded, v.content) }

// change records that the volume gets another content while do runs.
func (v *volume) change(next content, do func()) {
	v.content, v.history = next, append(v.history, state{content: next, began: time.Now()})
	do()
	v.history[len(v.history)-1].ended = time.Now()
}

// changed records a change that is complete.
func (v *volume) changed(next content, began time.Time) {
	v.content, v.history = next, append(v.history, state{next, began, time.Now()})
}

// statesAt returns the contents of which a snapshot of that time may be a mixture.
func (v *volume) statesAt(t time.Time) []content { return v.statesBetween(t, t) }

func (v *volume) statesBetween(from, to time.Time) (states []content) {
	const doubt = 2 * time.Second
	for _, s := range slices.Backward(v.history) {
		if s.began.Before(to.Add(doubt)) {
			states = append(states, s.content)
		}
		if !s.ended.IsZero() && s.ended.Before(from.Add(-doubt)) {
			break
		}
	}
	return states
}

// backup is a backup whose content is known.
type backup struct {
	content
	id     string
	volume *volume
}

// model is what the cluster must hold.
type model struct {
	volumes []*volume          // with snapshots and deleted volumes, the oldest first
	known   map[string]*volume // by id, also those that are gone
	backups []*backup          // those made by hand
	serial  uint32
}

func (m *model) next() uint32 {
	m.serial++
	return m.serial
}

func (m *model) newName(kind string) string { return fmt.Sprint(kind, "-", m.next()) }

func (m *model) forget(v *volume) {
	m.volumes = those(m.volumes, func(other *volume) bool { return other != v })
}

// rewritten returns v's content after the pages that are not the same in another have been replaced
// by those, and the space that this takes if a snapshot keeps the old ones.
func (m *model) rewritten(v *volume, other content, same func(old, wanted page) bool) (next content, cost int64) {
	next, store := slices.Clone(v.content), m.next()
	for i, old := range next {
		switch wanted := other.at(i); {
		case same(old, wanted):
		case wanted.store == 0 && !v.padded:
			next[i] = page{}
		default:
			next[i] = page{wanted.data, store}
			cost += pageSize
		}
	}
	return next, cost
}

func sameStore(a, b page) bool { return a == b }
func sameData(a, b page) bool  { return a.data == b.data }
func bothHoles(a, b page) bool { return a.store == 0 && b.store == 0 }
