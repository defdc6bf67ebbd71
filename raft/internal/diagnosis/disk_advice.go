package diagnosis

import (
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// drive returns a sentence, with a leading space, that tells which drive to pull. It may be empty.
func drive(d *metapb.Disk) string {
	switch at := d.GetLocation(); {
	case at.GetSerial() != "":
		return fmt.Sprintf(" Its device, %s, has the serial number %s.", at.GetDevice(), at.GetSerial())
	case at.GetDevice() != "" && !at.GetManaged():
		return fmt.Sprintf(" Its device is %s.", at.GetDevice())
	}
	return ""
}

// replacement says how to replace a disk, within a sentence.
func (in *Input) replacement(d *metapb.Disk) string {
	command := fmt.Sprintf("run `gabion disk replace %s`", query.DiskArgument(in.View, d))
	switch {
	case in.View.Node(d.LastNode()) == nil:
		return fmt.Sprintf("run `gabion disk remove %s`", d.GetId())
	case !d.GetLocation().GetManaged() && in.Nodes.Failed(in.View, d.GetId()):
		return "mount an empty file system in its place, and " + command
	}
	return command
}

func (in *Input) failureRemedy(d *metapb.Disk) string {
	succeeds := func(other *metapb.Disk) bool { return other.GetState() != metapb.Disk_FAILED && other.TookPlaceOf(d) }
	if d.GetNode() == "" && d.GetLost() && slices.ContainsFunc(in.View.Disks(), succeeds) {
		return "A new disk has taken its place, so it needs no repair."
	}
	repair := "Check the kernel log and the mount. The server reopens the disk automatically once it works."
	switch {
	case d.GetNode() == "" && in.View.Node(d.LastNode()) != nil:
		repair = "If the disk works, run " + addCommand(d) + "."
	case d.GetNode() == "":
		repair = "If the disk works, add it to a server."
	case d.GetLocation().GetManaged():
		repair = "Check the kernel log. Gabion mounts the disk again automatically once its device works."
	}
	return repair + " If it is broken, " + in.replacement(d) + "."
}

// swapRemedy is the remedy for a disk that awaits its successor.
func (in *Input) swapRemedy(d *metapb.Disk) string {
	return fmt.Sprintf("To finish, %s. To use the old disk again, run %s. If no disk will replace it, run `gabion disk remove %s`.",
		in.replacement(d), addCommand(d), query.DiskArgument(in.View, d))
}

func addCommand(d *metapb.Disk) string {
	return fmt.Sprintf("`gabion disk add %s %s`", text.ShellWord(d.LastNode()), text.ShellWord(d.Place()))
}

// stuckAdvice returns a sentence, with a leading space, for a leaving disk whose data cannot move.
func (in *Input) stuckAdvice(d *metapb.Disk) string {
	if d.GetLocation() == nil || in.View.Node(d.LastNode()) == nil {
		return ""
	}
	return " To swap the disk for a new one, " + in.replacement(d) + "."
}
