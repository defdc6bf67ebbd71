package image

// eachOpen visits the open images by volume, except those being opened or closed.
func (d *Disk) eachOpen(visit func(*Image)) {
	for _, h := range d.all() {
		if h.mu.TryLock() {
			if h.img != nil {
				visit(h.img)
			}
			h.mu.Unlock()
		}
	}
}

// OpenImages lists the open images by volume, except those being opened or closed.
func (d *Disk) OpenImages() (open []*Image) {
	d.eachOpen(func(i *Image) { open = append(open, i) })
	return open
}

// IdleImages lists, by volume, the open images that Image and CreateImage have not returned since
// the previous call.
func (d *Disk) IdleImages() (idle []*Image) {
	if d.enter() != nil {
		return nil
	}
	defer d.leave()
	d.eachOpen(func(i *Image) {
		if !i.borrowed.Swap(false) && i.idle && !i.preload.running.Load() {
			idle = append(idle, i)
		}
		i.idle = true
	})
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
	h.img, h.looked = nil, !i.hasLeftovers()
	return i.close(true)
}
