package metadata

// WithoutTombstonesAfter returns the state without the tombstones of log entries after index. A
// recovery replays entries that may never have been committed, and the lost voters may have gone on
// serving such a volume. Without its tombstone, disks keep its images and the inventory adopts them.
func (v *View) WithoutTombstonesAfter(index uint64) *View {
	w := v.own()
	for id, deleted := range entries(v.tombstones) {
		if deleted > index {
			w.tombstones = w.tombstones.Delete(id)
		}
	}
	return w
}
