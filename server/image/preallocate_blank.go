package image

import (
	"maps"
	"time"

	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// This file counts the blank bytes of a preallocated image, which a clone does not copy.

// recountBatch extents earn a pause of recountPause between two counts.
const (
	recountBatch = 100
	recountPause = 100 * time.Millisecond
)

// recountDue reports whether writes may have outdated the blank bytes, given Disk.ImageWritten.
func (b *backlog) recountDue(written int64) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.total.Blank > 0 && written != b.counted &&
		time.Since(b.countedAt) >= time.Duration(len(b.extents)/recountBatch)*recountPause
}

// recountBlank makes no system call.
func (i *Image) recountBlank() {
	b := i.backlog
	b.counted, b.countedAt = i.written.Load(), time.Now()
	b.mu.Lock()
	extents := maps.Clone(b.extents)
	b.mu.Unlock()
	for e, p := range extents {
		if p.Blank > 0 {
			p.Blank = min(p.Blank, i.blankIn(i.index.rangeOf(e).Clip(grid.Range{End: i.Size()})).Size())
			b.record(e, p)
		}
	}
}

// withoutBlank returns the parts of a base's data that are not blank. It opens the image only if that
// is preallocated.
func (s *chainSurvey) withoutBlank(data grid.Ranges) grid.Ranges {
	d, source := s.history.disk, s.history.id.source
	if len(data) == 0 || s.base != source.String() { // a retired base frees its blank ranges
		return data
	}
	var desc Description
	err := d.inspect(s.base, func(dir vfs.Dir) (err error) {
		desc, err = readDescription(dir)
		return err
	})
	if err != nil || !desc.preallocated() {
		return data
	}
	i, err := d.Image(source)
	if err != nil || i.enter() != nil {
		return data
	}
	defer i.leave()
	return data.Without(i.blankIn(grid.Range{Off: data[0].Off, End: min(data[len(data)-1].End, i.Size())}))
}
