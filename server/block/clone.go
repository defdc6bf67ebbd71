package block

// Cut is a volume that is made of another one, as one disk's copy of that sees
// it: what the runs hold at this moment is the new volume's as well.
type Cut struct {
	Volume     VolumeID   // the new one
	Name       string     // its
	Size       int64      // bytes, at least the other's
	Generation Generation // its first; above that of every earlier attempt to make it
	Runs       []RunIndex // of the other one that are committed on this disk, in order
}
