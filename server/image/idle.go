package image

// OpenImages lists the open images by volume, except those being opened or closed. It takes no
// volume's lock, so it never waits for the device.
func (d *Disk) OpenImages() (open []*Image) {
	for _, h := range d.all() {
		if i := h.img.Load(); i != nil {
			open = append(open, i)
		}
	}
	return open
}

// IdleImages lists, by volume, the open images that Image and CreateImage have not returned since
// the previous call.
func (d *Disk) IdleImages() (idle []*Image) {
	if d.device.Enter() != nil {
		return nil
	}
	defer d.device.Leave()
	for _, i := range d.OpenImages() {
		if unused := i.idle.Swap(true); !i.handle.Borrowed.Swap(false) && unused && !i.loading.running.Load() {
			idle = append(idle, i)
		}
	}
	return idle
}

// CloseIfIdle syncs and closes an image that IdleImages listed, unless it was looked up since.
// Disk.Image opens it again. The sync comes first because the kernel may forget a write-back error
// of a file that is not open; a failure ends the disk's instance as always.
func (i *Image) CloseIfIdle() error {
	d := i.disk
	if err := d.device.Enter(); err != nil {
		return err
	}
	defer d.device.Leave()
	h := d.place(i.handle.ID)
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.img.Load() != i || !i.idle.Load() {
		return nil
	}
	h.looked = !i.hasLeftovers()
	return h.close(true)
}
