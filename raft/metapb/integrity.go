package metapb

// MaxDamagedRanges limits Scrub.Damaged.
const MaxDamagedRanges = 32

// WantsChecksums reports whether the policy asks for checksums, which an unset field does. They are
// in effect from feature level 9.
func (x *Policy) WantsChecksums() bool { return x == nil || x.Checksums == nil || *x.Checksums }

// FoundDamage reports whether a scrub found lost or conflicting blocks.
func (x *Scrub) FoundDamage() bool { return x.GetLost() > 0 || x.GetConflicts() > 0 }
