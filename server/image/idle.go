package image

import (
	"maps"
	"slices"
)

// IdleImages lists, by volume, the open images that Image and CreateImage have not returned since
// the previous call.
func (d *Disk) IdleImages() (idle []*Image) {
	if d.enter() != nil {
		return nil
	}
	defer d.leave()
	d.mu.Lock()
	holders := slices.Collect(maps.Values(d.holders))
	d.mu.Unlock()
	for _, h := range holders {
		if !h.mu.TryLock() {
			continue
		}
		if h.img != nil {
			if h.img.idle {
				idle = append(idle, h.img)
			}
			h.img.idle = true
		}
		h.mu.Unlock()
	}
	slices.SortFunc(idle, func(a, b *Image) int { return compareVolumes(a.id, b.id) })
	return idle
}

// CloseIfIdle syncs and closes an image that IdleImages listed, unless it was looked up since.
// Disk.Image opens it again. The sync comes first because the kernel may forget a write-back error
// of a file that is not open; a failure ends the disk's instance as always.
func (i *Image) CloseIfIdle() error {
	d := i.disk
	if err := d.enter(); err != nil {
		return err
	}
	defer d.leave()
	h := d.place(i.id)
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.img != i || !i.idle {
		return nil
	}
	h.img, h.looked = nil, len(i.index.arriving()) == 0
	return i.close(true)
}
