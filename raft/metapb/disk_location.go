package metapb

import "cmp"

// LastNode returns the node that has the disk or, if none has, the one that had it last.
func (x *Disk) LastNode() string { return cmp.Or(x.GetNode(), x.GetLocation().GetNode()) }

// Place returns the device of a disk that Gabion formatted, and the directory of any other.
func (x *Disk) Place() string {
	if x.GetLocation().GetManaged() {
		return cmp.Or(x.GetLocation().GetDevice(), x.GetPath())
	}
	return x.GetPath()
}

// IsAt reports whether a path on LastNode is the disk's directory, or a name of its device.
func (x *Disk) IsAt(path string) bool {
	return path != "" && (path == x.GetPath() || path == x.GetLocation().GetDevice() || path == x.GetLocation().GetAlias())
}

// TookPlaceOf reports whether the disk is on the node of another, at its directory or device.
func (x *Disk) TookPlaceOf(old *Disk) bool {
	return old.LastNode() == x.GetNode() && (old.IsAt(x.Place()) || old.IsAt(x.GetLocation().GetAlias()))
}
