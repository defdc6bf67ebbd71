package primary

import "time"

// The driver's part in telling slow replicas from dead ones: it passes on what the members observe,
// and which calls wait for them. The core decides. See "Slow or dead" in LOAD.md.

// congestible is a Member that can tell overload from failure.
type congestible interface {
	// Congested reports whether its disk or link is working off a backlog. It does not block.
	Congested() bool
}

// probed is a Member on a disk that this server probes.
type probed interface {
	// Standstill returns for how long the disk has completed no write although its probe waits. It
	// does not block.
	Standstill() time.Duration
}

// reportProgress tells the core what each member has observed; mu is held.
func (v *volume) reportProgress() {
	for _, cp := range v.core.Copies() {
		member := cp.Member
		if call := v.seals[cp]; call != nil {
			member = call.member
		}
		if m, ok := member.(congestible); ok && m.Congested() {
			v.core.Congested(cp)
		}
		if m, ok := member.(probed); ok {
			v.core.StandsStill(cp, m.Standstill())
		}
	}
}

// beginStep lets the core watch a call to a replica until end is called. An action may involve
// several replicas, and only its single calls show which one hangs.
func (v *volume) beginStep(cp *Copy) (end func()) {
	v.mu.Lock()
	defer v.mu.Unlock()
	began := v.core.BeginStep(cp)
	return func() {
		v.mu.Lock()
		defer v.mu.Unlock()
		v.core.EndStep(cp, began)
	}
}
