package cli

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

func (a *app) volumeShowCommand() *cobra.Command {
	return &cobra.Command{
		Use: "show NAME", Short: "Show one volume, by name or id",
		RunE: a.volumeAction(func(ctx context.Context, c *client.Client, r *metapb.GetVolumeResponse) error {
			d := viewDetails(r)
			return a.print(d, func(t *table) { showVolume(t, r.GetVolume(), d, diskNamer(ctx, c)) })
		}),
	}
}

func showVolume(t *table, v *metapb.Volume, d volumeDetails, diskName func(string) string) {
	size := fmt.Sprintf("%s (%d bytes)", block.FormatSize(d.Size), d.Size)
	if d.Encrypted {
		size += " plus a LUKS2 header of " + block.FormatSize(metapb.EncryptionHeaderSize)
	}
	if d.WantedSize > 0 {
		size += ", growing to " + block.FormatSize(d.WantedSize)
	}
	primary := "none yet: it has never been opened"
	if p := d.Primary; p != nil {
		primary = fmt.Sprintf("%s, generation %d", p.Node, p.Generation)
		if p.Pinned {
			primary += ", pinned"
		}
		if !p.Opened {
			primary += ", not open yet"
		}
	}
	t.row("name", text.Quote(d.Name))
	t.row("id", d.ID)
	if d.Claim != nil {
		t.row("claim", d.Claim.text())
	}
	if s := d.Source; s != nil {
		t.row(choose(d.Snapshot, "snapshot of", "clone of"), text.Quote(s.VolumeName)+", "+s.when())
	}
	if d.Load != nil {
		t.row("loaded from", d.Load.From+", "+d.Load.State)
	}
	if d.RevertingTo != "" {
		t.row("reverting to", "snapshot "+text.Quote(d.RevertingTo))
	}
	t.row("size", size)
	t.row("policy", describePolicy(v.GetPolicy()))
	if d.WantedPolicy != nil {
		t.row("changing to", describeChanges(v.GetPolicy(), v.Wanted()))
	}
	if d.Rack != "" {
		t.row("rack", d.Rack)
	}
	if d.Format != "" {
		t.row("formatting", d.Format)
	}
	t.row("attached to", describeAttachments(d.Attachments))
	t.row("primary", primary)
	t.row("allocated", count(d.BornExtents, "extent"))
	if d.Used > 0 {
		t.row("space", describeUsage(d.Used, d.Exclusive))
	}
	t.row("version", fmt.Sprintf("%d, cache epoch %d", d.Version, d.CacheEpoch))
	for _, m := range d.Members {
		t.row("replica", diskName(m.DiskID)+": "+describeReplica(m))
	}
	if d.Move != nil {
		t.row("move", describeReplicaMove(d.Move, diskName))
	}
	d.Integrity.show(t)
	d.Schedules.show(t)
	for _, c := range d.Conditions {
		t.row(c.Severity, printable(c.Problem+" "+c.Remedy))
	}
}

func describeAttachments(list []attachmentView) string {
	var attached []string
	for _, t := range list {
		line := t.Node
		if t.ReadOnly {
			line += " (read-only)"
		}
		if t.Shared {
			line += " (shared)"
		}
		if t.Detaching {
			line += " (being detached)"
		}
		attached = append(attached, line)
	}
	return strings.Join(attached, ", ")
}

func describeReplica(m memberView) string {
	text := choose(m.inSync(), "in sync", "marked out")
	if m.Away {
		text += ", unreachable"
	}
	if m.Rack != "" {
		text += ", rack " + m.Rack
	}
	if m.Used > 0 {
		text += ", " + describeUsage(m.Used, m.Exclusive)
	}
	if m.Leaving {
		text += ", " + count(m.Runs, "extent group") + " left to move"
	}
	return text
}

func describeReplicaMove(m *replicaMoveView, diskName func(string) string) string {
	var text string
	switch {
	case m.FromDisk == "":
		text = "add a replica on " + diskName(m.ToDisk)
	case m.ToDisk == "":
		text = "drop the replica on " + diskName(m.FromDisk)
	default:
		text = "from " + diskName(m.FromDisk) + " to " + diskName(m.ToDisk)
	}
	return fmt.Sprintf("%s: %s, %s left", m.Reason+choose(m.Urgent, " (urgent)", ""), text, count(m.Runs, "extent group"))
}

// converging shows a parameter as "1->3" while its wanted value is not in effect.
func converging[T comparable](effective, wanted T) string {
	if effective == wanted {
		return fmt.Sprint(effective)
	}
	return fmt.Sprintf("%v->%v", effective, wanted)
}

// measuredSize formats a size that may not have been measured.
func measuredSize(bytes *int64) string {
	if bytes == nil {
		return "-"
	}
	return block.FormatSize(*bytes)
}

func describeUsage(used int64, exclusive *int64) string {
	text := block.FormatSize(used) + " used"
	if exclusive != nil {
		text += ", " + block.FormatSize(*exclusive) + " exclusive"
	}
	return text
}
