package sim

import "time"

// abandon ends the use of a replica. Its server closes the image at some later time, which may be
// in the middle of the next open.
func (m *handle) abandon() {
	m.Replica.Close()
	d := m.disk
	for range 2 { // the first call only marks the image
		d.inBackground(d.host.between(0, 2*time.Second), func() { d.store.CloseIdle() })
	}
}
