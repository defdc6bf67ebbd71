package image

import (
	"cmp"
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// The number of relatives that one fill reads, however large the family is; see CLONES.md.
const (
	nearRelatives   = 8 // the first in the caller's order
	provenRelatives = 4 // the distant ones that most recently had blocks which the near ones lacked
	randomRelatives = 4 // other distant ones, to discover such relatives
)

// relativesWait is how long one fill waits for the extent maps of relatives; see FRAGMENTS.md.
const relativesWait = 3 * time.Second

// sharing coordinates the fills of related volumes on one disk.
type sharing struct {
	searches atomic.Uint64 // counts the fills that went beyond the near relatives

	mu     sync.Mutex
	claims []*claim // in order of arrival
}

// claim is a range that a fill has locked or is waiting for.
type claim struct {
	volume   block.VolumeID
	off, end int64
	released chan struct{}
}

// lock waits for the earlier fills of relatives that overlap a range. Without it, two relatives
// could each miss a block in the other, and both write it.
func (s *sharing) lock(volume block.VolumeID, relatives []block.VolumeID, off, length int64) (unlock func()) {
	own := &claim{volume: volume, off: off, end: off + length, released: make(chan struct{})}
	s.mu.Lock()
	earlier := slices.Clone(s.claims)
	s.claims = append(s.claims, own)
	s.mu.Unlock()
	for _, c := range earlier {
		if c.off < own.end && own.off < c.end && slices.Contains(relatives, c.volume) {
			<-c.released
		}
	}
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.claims = slices.DeleteFunc(s.claims, func(c *claim) bool { return c == own })
		close(own.released)
	}
}

// relative is a related volume that has an image on this disk.
type relative struct {
	id     block.VolumeID
	holder *holder
	proven uint64 // holder.proven when the fill began
}

// relativesHere returns those of the volumes that are on this disk, in the same order.
func (d *Disk) relativesHere(ids []block.VolumeID) (here []relative) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, id := range ids {
		if h := d.holders[id]; h != nil && h.exists.Load() {
			here = append(here, relative{id: id, holder: h, proven: h.proven.Load()})
		}
	}
	return here
}

// share reflinks as many of the missing blocks as it finds in relatives.
func (s *filling) share(ids []block.VolumeID) error {
	d := s.image.disk
	distant, err := s.search(d.relativesHere(ids), nearRelatives, func(relative) {})
	if err != nil || s.missing.Empty() || len(distant) == 0 {
		return err
	}
	now := d.sharing.searches.Add(1)
	remember := func(r relative) { r.holder.proven.Store(now) }
	slices.SortStableFunc(distant, func(a, b relative) int { return cmp.Compare(b.proven, a.proven) })
	if distant, err = s.search(distant, provenRelatives, remember); err != nil {
		return err
	}
	random := rand.New(rand.NewPCG(now, 0)) // repeatable, for the simulator
	random.Shuffle(len(distant), func(a, b int) { distant[a], distant[b] = distant[b], distant[a] })
	_, err = s.search(distant, randomRelatives, remember)
	return err
}

// search takes missing blocks from the first limit relatives that have data in the range, and calls
// found for each that supplied any. It returns the relatives that it did not reach.
func (s *filling) search(list []relative, limit int, found func(relative)) (rest []relative, err error) {
	for ; len(list) > 0 && limit > 0 && !s.missing.Empty() && s.waited < relativesWait; list = list[1:] {
		source := s.awaitRelative(list[0].id)
		if source == nil {
			continue
		}
		limit--
		before := s.missing
		err := s.reflink(source, s.matching(source, s.missing))
		_ = source.Close()
		if err != nil {
			return nil, err
		}
		if s.missing != before {
			s.image.pieces.reflinks.Add(1)
			list[0].holder.reflinks.Add(1)
			found(list[0])
		}
	}
	return list, nil
}

// awaitRelative is an openRelative that gives up when the fill has waited for relativesWait. The
// file system then continues to load the extent map, for later fills.
func (s *filling) awaitRelative(id block.VolumeID) vfs.File {
	began := time.Now()
	defer func() { s.waited += time.Since(began) }()
	var f vfs.File
	opened, abandoned := make(chan func() error), make(chan struct{})
	go func(off, length int64) {
		outcome := deferOutcome(func() error {
			f = s.image.disk.openRelative(id, off, length)
			return nil
		})
		select {
		case opened <- outcome:
		case <-abandoned:
			closeAll(f)
		}
	}(s.Offset, s.Length)
	select {
	case outcome := <-opened:
		_ = outcome() // repeats a panic
		return f
	case <-time.After(relativesWait - s.waited):
		close(abandoned)
		return nil
	}
}

// openRelative returns a relative's head.img, or nil if it is unavailable or has no data in the
// range. Only its content matters, so this needs neither its index nor any of its locks.
func (d *Disk) openRelative(id block.VolumeID, off, length int64) vfs.File {
	f, err := d.openFile(id.String(), imageFile, d.mode.flag()|vfs.ReadOnly)
	if err != nil {
		return nil
	}
	if hole, err := isHole(f, off, length); hole || err != nil {
		_ = f.Close()
		return nil
	}
	return f
}

// reflink shares blocks of source with the image, and verifies the result: the source may have
// changed since it was compared, or its cached pages may never have reached the device. Blocks that
// turn out wrong are punched out and stay missing.
func (s *filling) reflink(source vfs.File, blocks block.BlockSet) error {
	if blocks.Empty() {
		return nil
	}
	i := s.image
	fits := i.disk.space.take(grain) // for the file system's extent maps
	defer i.disk.space.give(grain, fits)
	if !fits {
		return nil
	}
	for start, end := range blocks.Ranges() {
		_, _, err := reflinkBlocks(i.img, source, s.Offset+start, s.Offset+end)
		if err == nil {
			continue
		}
		// The cause may be a failed write-back of the source, even for ErrNoSpace. The kernel will
		// not report that again to an image that is opened later.
		if syncErr := source.Datasync(); syncErr != nil || errors.Is(err, block.ErrIO) {
			return i.disk.fail(errors.Join(err, syncErr))
		}
		break // the verification shows how far it got
	}
	verified := s.matching(i.img, blocks)
	s.missing = s.missing.Without(verified)
	return s.punch(blocks.Without(verified))
}
