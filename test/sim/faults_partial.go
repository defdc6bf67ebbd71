package sim

import "time"

// These faults leave a part working in some respects. They last long enough for every timeout of the
// primary to expire.
const partialFaultLimit = 20 * time.Second

// hangDevice stalls every operation of a disk.
func (f *faults) hangDevice() {
	d, lasts := f.weakDisk(), f.between(10*time.Millisecond, partialFaultLimit)
	f.tracef("disk %d: hangs for %v", d.n, lasts)
	for k := range kinds {
		d.hold(k)
		f.after(lasts, func() { d.release(k) })
	}
}

// slowDisk delays every operation of a disk, by less or more than the replica timeout.
func (f *faults) slowDisk() {
	d := f.weakDisk()
	d.lag = f.between(time.Millisecond, oneOf(f.rand, 100*time.Millisecond, 4*time.Second))
	f.tracef("disk %d: slow, up to %v", d.n, d.lag)
	f.after(f.between(10*time.Millisecond, partialFaultLimit), func() { d.lag = 0 })
}

// cutOneWay holds the messages to a node, or those from it.
func (f *faults) cutOneWay() {
	if !f.mayPartition() {
		return
	}
	s, inbound := f.frail(), f.chance(50)
	for _, o := range f.net.servers {
		switch {
		case o == s || f.chance(25):
		case inbound:
			f.net.cutOneWay(o, s)
		default:
			f.net.cutOneWay(s, o)
		}
	}
	f.after(f.between(10*time.Millisecond, partialFaultLimit), func() { f.net.join(s) })
}
