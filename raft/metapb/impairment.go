package metapb

// Impaired reports whether the disk makes too little progress to be preferred for anything.
func (d *Disk) Impaired() bool { return d.GetImpairment() != Disk_IMPAIRMENT_UNSPECIFIED }

// Stalled reports whether the disk completes no writes for a primary on another node.
func (d *Disk) Stalled() bool {
	return d.GetImpairment() == Disk_HUNG || d.GetImpairment() == Disk_UNREACHABLE
}
