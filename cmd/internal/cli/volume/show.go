package volume

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/cmd/internal/progress"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

func showCommand(a *app.App) *cobra.Command {
	return &cobra.Command{
		Use: "show NAME", Short: "Show one volume, by name or id",
		RunE: a.VolumeAction(func(ctx context.Context, c *client.Client, r *metapb.GetVolumeResponse) error {
			d := view.DetailsOf(r)
			return a.Print(d, func(t *app.Table) { showVolume(t, r.GetVolume(), d, app.DiskNamer(ctx, c)) })
		}),
	}
}

// showOrigin shows whose volume it is, and where its data came from.
func showOrigin(t *app.Table, d view.Details) {
	if d.Claim != nil {
		t.Row("claim", app.ClaimCell(d.Claim.String())+app.Choose(d.Claim.Temporary, ", temporary", "")+app.Choose(d.AwaitsClaim, ", not created yet", ""))
	}
	if d.FormerClaim != nil {
		t.Row("former claim", app.ClaimCell(d.FormerClaim.String()))
	}
	if s := d.Source; s != nil {
		t.Row(app.Choose(d.Snapshot, "snapshot of", "clone of"), text.Quote(s.VolumeName)+", "+describeSourceTime(s))
		t.Row("flushed", app.Choose(s.Flushed, "yes", strings.TrimSuffix("no: "+app.Printable(s.FlushProblem), ": ")))
		if s.Group != "" {
			t.Row("group", text.Quote(s.Group))
		}
	}
	if d.Standby != nil {
		showStandby(t, d.Standby)
	} else if d.Load != nil {
		t.Row("loaded from", d.Load.From+", "+d.Load.State)
	}
}

func showVolume(t *app.Table, v *metapb.Volume, d view.Details, diskName func(string) string) {
	size := fmt.Sprintf("%s (%d bytes)", block.FormatSize(d.Size), d.Size)
	if d.Encrypted {
		size += " plus a LUKS2 header of " + block.FormatSize(metapb.EncryptionHeaderSize)
	}
	if d.WantedSize > 0 {
		size += ", growing to " + block.FormatSize(d.WantedSize)
	}
	primary := "none yet: it has never been opened"
	if p := d.Primary; p != nil {
		primary = fmt.Sprintf("%s, generation %d", p.Node, p.Generation) + app.Choose(p.Pinned, ", pinned", "") + app.Choose(p.Opened, "", ", not open yet")
	}
	t.Row("name", text.Quote(d.Name))
	t.Row("id", d.ID)
	showOrigin(t, d)
	if d.RevertingTo != "" {
		t.Row("reverting to", "snapshot "+text.Quote(d.RevertingTo))
	}
	t.Row("size", size)
	t.Row("policy", describePolicy(v.GetPolicy()))
	if d.WantedPolicy != nil {
		t.Row("changing to", describeChanges(v.GetPolicy(), v.Wanted()))
	}
	if d.AtLimit != "" {
		t.Row("throttled", describeThrottling(d))
	}
	if d.Rack != "" {
		t.Row("rack", d.Rack)
	}
	if d.Format != "" {
		t.Row("formatting", d.Format)
	}
	t.Row("attached to", strings.Join(view.All(describeAttachment, d.Attachments), ", "))
	t.Row("primary", primary)
	t.Row("allocated", text.Count(d.AllocatedExtents, "extent"))
	if d.Used > 0 {
		t.Row("space", describeUsage(d.Used, d.Exclusive))
	}
	if d.Preallocation != nil {
		t.Row("preallocation", d.Preallocation.String())
	}
	t.Row("version", fmt.Sprintf("%d, cache epoch %d", d.Version, d.CacheEpoch))
	for _, m := range d.ReplicaList {
		t.Row("replica", diskName(m.DiskID)+": "+describeReplica(m))
	}
	for _, m := range d.ReplicaList {
		if s := describeLatency(m); s != "" {
			t.Row("latency", diskName(m.DiskID)+": "+s)
		}
	}
	if d.Move != nil {
		t.Row("move", describeReplicaMove(d.Move, diskName))
	}
	showIntegrity(t, d.Integrity)
	showSchedules(t, d.Schedules)
	showRestorability(t, d.Restorability)
	for _, c := range d.Conditions {
		t.Row(c.Severity, app.Printable(c.Problem+" "+c.Remedy))
	}
}

func describeThrottling(d view.Details) string {
	advice := fmt.Sprintf("`gabion volume set %s --iops unlimited`", d.ID)
	if d.AtLimit != "iops" {
		advice = fmt.Sprintf("`gabion volume set %s --throughput unlimited`", d.ID)
	}
	return fmt.Sprintf("it runs at its %s limit: raise that, or lift it with %s", app.Printable(d.AtLimit), advice)
}

// showStandby leaves out the failure, which the volume's conditions report.
func showStandby(t *app.Table, s *view.Standby) {
	t.Row("standby of", fmt.Sprintf("%s (%s) in target %s, %s", text.Quote(s.SourceName), s.SourceID, s.Target, s.State))
	if s.Backup != "" {
		t.Row("applied", fmt.Sprintf("backup %s, as of %s, in snapshot %s", s.Backup, app.LocalTime(s.TakenAt), text.Quote(s.Snapshot)))
	}
	if s.LagSeconds != nil {
		t.Row("lag", s.Lag())
	}
	if s.Applying != "" {
		t.Row("applying", "backup "+s.Applying)
	}
}

func describeAttachment(t view.Attachment) string {
	return t.Node + app.Choose(t.ReadOnly, " (read-only)", "") + app.Choose(t.Shared, " (shared)", "") +
		app.Choose(t.NFSClient, " (NFS)", "") + app.Choose(t.Detaching, " (being detached)", "")
}

func describeReplica(m view.Replica) string {
	s := app.Choose(m.InSync(), "in sync", "marked out")
	if m.Unreachable {
		s += ", unreachable"
	}
	if m.Rack != "" {
		s += ", rack " + m.Rack
	}
	if m.Used > 0 {
		s += ", " + describeUsage(m.Used, m.Exclusive)
	}
	if m.Leaving {
		s += ", " + text.Count(m.ExtentGroups, "extent group") + " left to move"
	}
	return s
}

// describeLatency returns what the primary sees, then what the disk's own server does.
func describeLatency(m view.Replica) string {
	var parts []string
	if l := m.Latency; l != (view.Latency{}) {
		parts = append(parts, fmt.Sprintf("write %s, flush %s", view.Seconds(l.Write), view.Seconds(l.Flush)))
	}
	if l := m.DiskLatency; l != (view.Latency{}) {
		parts = append(parts, fmt.Sprintf("at the disk: write %s, flush %s, probe %s", view.Seconds(l.Write), view.Seconds(l.Flush), view.Seconds(l.Probe)))
	}
	return strings.Join(parts, "; ")
}

func describeReplicaMove(m *view.Move, diskName func(string) string) string {
	var s string
	switch {
	case m.FromDisk == "":
		s = "add a replica on " + diskName(m.ToDisk)
	case m.ToDisk == "":
		s = "drop the replica on " + diskName(m.FromDisk)
	default:
		s = "from " + diskName(m.FromDisk) + " to " + diskName(m.ToDisk)
	}
	return fmt.Sprintf("%s: %s, %s left", m.Reason+app.Choose(m.Urgent, " (urgent)", ""), s, text.Count(m.ExtentGroups, "extent group"))
}

// describeTransition shows a parameter as "1->3" while its wanted value is not in effect.
func describeTransition[T comparable](effective, wanted T) string {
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

// describeSourceTime describes the point in time that the snapshot or clone captures.
func describeSourceTime(m *view.Source) string {
	if m.Pending {
		return "being created"
	}
	return "as of " + app.LocalTime(m.TakenAt)
}

func showSchedules(t *app.Table, v *view.Schedules) {
	if v == nil {
		return
	}
	if s := v.Snapshot; s != nil && s.Last != nil {
		t.Row("snapshots", fmt.Sprintf("last %s, as of %s; %s", s.Last.Name, app.LocalTime(s.Last.StartedAt), describeNextJob(s)))
	} else if s != nil {
		t.Row("snapshots", "none yet; "+describeNextJob(s))
	}
	if s := v.Backup; s != nil && s.Schedule != "" { // its last backup may be lost, so showRestorability names one
		t.Row("backed up", s.Describe())
		t.Row(" ", describeNextJob(s))
	}
	if v.MadeBy != "" {
		t.Row("made by", "the "+v.MadeBy+" schedule of its source, which also deletes it")
	}
	if !v.ExpiresAt.IsZero() {
		t.Row("expires", app.LocalTime(v.ExpiresAt)+", because its source was deleted")
	}
}

// showRestorability leaves out the reasons, which the volume's conditions report.
func showRestorability(t *app.Table, r *view.Restorability) {
	if r != nil && r.State == view.Restorable {
		t.Row("restorable", fmt.Sprintf("from backup %s in target %s, as of %s", r.BackupID, r.Target, app.LocalTime(r.TakenAt)))
		t.Row(" ", fmt.Sprintf("seen %s ago, %s", app.Age(r.SeenAt), app.Choose(r.VerifiedAt.IsZero(), "not yet verified", "verified "+app.Age(r.VerifiedAt)+" ago")))
	} else if r != nil {
		t.Row("restorable", cmp.Or(map[string]string{"lost": "no", view.NoBackup: "no", view.AwaitsFirst: "not before its first backup"}[r.State], r.State))
	}
}

// describeNextJob leaves out failures, which the volume's conditions report.
func describeNextJob(v *view.Schedule) string {
	if v.Running != nil {
		return v.Running.Name + " is in progress"
	}
	return app.Choose(v.DueAt.IsZero(), "none is due", "next due "+app.LocalTime(v.DueAt))
}

func showIntegrity(t *app.Table, v view.Integrity) {
	t.Row("checksums", app.Choose(v.Checksums == view.ChecksumsAdding, "being added: a complete scrub covers the older data", v.Checksums))
	if s := v.Scrub; s != nil {
		t.Row("scrub", fmt.Sprintf("%d%% done, since %s: %s", progress.Percent(s.Done, s.Total), app.LocalTime(s.StartedAt), describeFindings(s)))
	}
	if s := v.LastScrub; s != nil {
		t.Row("last scrub", app.LocalTime(s.FinishedAt)+app.Choose(s.Partial, " (partial)", "")+": "+describeFindings(s))
		showDamage(t, s)
	} else if v.Checksums == view.ChecksumsOn {
		t.Row("last scrub", "none yet")
	}
}

func describeFindings(s *view.Scrub) string {
	checked := block.FormatSize(s.Checked) + " checked, "
	if s.Repaired+s.Lost+s.Conflicts == 0 {
		return checked + "no damage found"
	}
	return checked + fmt.Sprintf("%s repaired, %d lost, %d conflicting", text.Count(s.Repaired, "block"), s.Lost, s.Conflicts)
}

// showDamage prints exact byte offsets, for use with dd and the file system's tools.
func showDamage(t *app.Table, s *view.Scrub) {
	unlisted := s.Lost + s.Conflicts
	for _, r := range s.Damaged {
		t.Row("damaged", fmt.Sprintf("%d bytes at offset %d", r.Length, r.Offset))
		unlisted -= r.Length / block.ChecksumBlock
	}
	if unlisted > 0 {
		t.Row("damaged", text.Count(unlisted, "more block"))
	}
}

// rangeView is an allocated range of a volume whose replicas are on the same nodes.
type rangeView struct {
	Offset   int64    `json:"offset"`
	Length   int64    `json:"length"`
	Readable bool     `json:"readable"` // an in-sync replica is reachable
	Nodes    []string `json:"nodes"`
}

func mapCommand(a *app.App) *cobra.Command {
	return &cobra.Command{
		Use:   "map NAME",
		Short: "List a volume's allocated ranges, their nodes, and which can be read",
		Long: `List a volume's allocated ranges in bytes, and the nodes that hold their replicas.
A range is readable while one of its in-sync replicas is reachable; a dead server
counts as reachable for up to 10 seconds. Ranges that are not listed read as zeros.`,
		RunE: a.VolumeAction(func(ctx context.Context, c *client.Client, found *metapb.GetVolumeResponse) error {
			m, err := c.ReadMap(ctx, &metapb.ReadMapRequest{VolumeId: found.GetVolume().GetId()})
			if err != nil {
				return err
			}
			status, err := c.GetStatus(ctx, &metapb.GetStatusRequest{})
			if err != nil {
				return err
			}
			ranges := viewRanges(m, view.DetailsOf(found).ReplicaList, block.Geometry{ExtentSize: status.GetExtentSize()})
			return a.Print(ranges, func(t *app.Table) {
				t.Row("OFFSET", "LENGTH", "READABLE", "NODES")
				for _, r := range ranges {
					t.Row(strconv.FormatInt(r.Offset, 10), strconv.FormatInt(r.Length, 10),
						app.Choose(r.Readable, "yes", "no"), strings.Join(r.Nodes, ","))
				}
			})
		}),
	}
}

// viewRanges merges adjacent extent groups that have the same nodes and state.
func viewRanges(m *metapb.VolumeMap, replicas []view.Replica, g block.Geometry) []rangeView {
	ranges := []rangeView{}
	for _, group := range m.GetExtentGroups() {
		off := int64(group.GetIndex()) * g.GroupSize()
		r := rangeView{Offset: off, Length: min(g.GroupSize(), m.GetVolume().GetSize()-off)}
		for _, replica := range replicas {
			if slices.Contains(group.GetDisks(), replica.DiskID) {
				r.Nodes = append(r.Nodes, replica.Node)
				r.Readable = r.Readable || replica.InSync() && !replica.Unreachable
			}
		}
		slices.Sort(r.Nodes)
		if n := len(ranges); n > 0 {
			if last := &ranges[n-1]; last.Offset+last.Length == off && last.Readable == r.Readable && slices.Equal(last.Nodes, r.Nodes) {
				last.Length += r.Length
				continue
			}
		}
		ranges = append(ranges, r)
	}
	return ranges
}
