package metapb

// MaxDamagedRanges limits Scrub.Damaged.
const MaxDamagedRanges = 32

// WantsChecksums reports whether the policy asks for checksums, which an unset field does.
func (x *Policy) WantsChecksums() bool { return x == nil || x.Checksums == nil || *x.Checksums }

// FoundDamage reports whether a scrub found lost or conflicting blocks.
func (x *Scrub) FoundDamage() bool { return x.GetLost() > 0 || x.GetConflicts() > 0 }

// RisesTo reports whether a server process's total shows corruption that is not recorded yet. Every
// process starts at zero.
func (x *Corruption) RisesTo(process string, total uint64) bool {
	return total > x.GetTotal() || total > 0 && process != x.GetProcess()
}

// IncidentsAfter counts the incidents after a time, in Unix nanoseconds.
func (x *Corruption) IncidentsAfter(after int64) (n int) {
	for _, at := range x.GetIncidents() {
		if at > after {
			n++
		}
	}
	return n
}
