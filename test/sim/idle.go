package sim

import "time"

// abandon ends the use of a replica. Its server closes the image at some later time, which may be
// in the middle of the next open.
func (m *member) abandon() {
	m.Abandon()
	d, owner := m.disk, m.disk.host.server
	for range 2 { // the first call only marks the image
		owner.later(owner.between(0, 2*time.Second), func() {
			if d.store == nil || d.ended || d.host.dead {
				return
			}
			d.store.CloseIdle()
			if !d.host.dead && d.check() {
				owner.reopen(d)
			}
		})
	}
}
