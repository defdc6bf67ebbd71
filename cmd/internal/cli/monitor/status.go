// Package monitor defines `gabion status`, `events`, `top`, `ui` and `support-bundle`.
package monitor

import (
	"cmp"
	"context"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

const statusHelp = `Show the cluster's problems by root cause: how many volumes each affects, what
the cluster is doing about it, the time left, and the next safe step.

The exit code is 0 whenever a server answers. With --check it is 1 unless all
is well.`

// StatusCommand returns `gabion status`.
func StatusCommand(a *app.App) *cobra.Command {
	var all, check bool
	cmd := &cobra.Command{
		Use: "status", Short: "Show the cluster's health, problems and remedies", Long: statusHelp, Args: cobra.NoArgs,
		RunE: a.CallAction(metapb.MetadataClient.GetStatus, func(ctx context.Context, c *client.Client, r *metapb.GetStatusResponse) error {
			s := view.StatusOf(r)
			if all && !s.Leaderless {
				claimOf := app.ClaimNamer(ctx, c)
				for i, x := range r.GetConditions() {
					s.Conditions[i].Claim = claimOf(x.GetVolumeId())
				}
			}
			err := a.Print(s, func(t *app.Table) {
				showProblems(t, s, all, app.DiskNamer(ctx, c))
				showStatus(t, s)
			})
			if err == nil && check && !s.Healthy {
				return fmt.Errorf("%w: %s", app.ErrUnhealthy, describeProblemCount(s))
			}
			return err
		}),
	}
	cmd.Flags().BoolVar(&all, "all", false, "show every cause in full, and list the conditions behind them, one on each line")
	cmd.Flags().BoolVar(&check, "check", false, "exit with 1 if there is an error or a warning")
	return cmd
}

func showStatus(t *app.Table, s view.Status) {
	t.Line("")
	t.Row("cluster", s.ClusterID)
	t.Row("leader", fmt.Sprintf("%s (term %d, applied %d)", cmp.Or(s.Leader, "none"), s.Term, s.AppliedIndex))
	t.Row("voters", strings.Join(s.Voters, ", "))
	if tolerance, advice, _ := strings.Cut(s.FaultTolerance, ": "); advice != "" {
		t.Row("metadata", tolerance+":")
		t.Row(" ", advice)
	} else if tolerance != "" {
		t.Row("metadata", tolerance)
	}
	t.Row("tls", s.TLS+app.Choose(s.PlainNBD, ", but NBD clients may be plain", ""))
	showHardware(t, s)
	t.Row("volumes", fmt.Sprintf("%d (%d attached), %s provisioned counting all replicas", s.Volumes, s.Attachments, block.FormatSize(s.ProvisionedSize)))
	if s.Snapshots > 0 {
		t.Row("snapshots", strconv.FormatInt(s.Snapshots, 10))
	}
	if s.Backups.Volumes > 0 {
		t.Row("backups", describeBackups(s.Backups))
	}
	if d := s.Deleted; d != (view.DeletedSummary{}) {
		t.Row("deleted", fmt.Sprintf("%s using %s; the retention period is %s",
			text.Count(d.Volumes, "volume"), block.FormatSize(d.Used), units.FormatDuration(time.Duration(d.RetentionSeconds)*time.Second)))
	}
}

func describeBackups(b view.BackupSummary) string {
	line := fmt.Sprintf("%d of %s can be restored", b.Restorable, text.Count(b.Volumes, "volume"))
	if b.Restorable > 0 {
		line += "; the oldest backup is " + app.Age(b.OldestTakenAt) + " old"
	}
	if b.AwaitingFirst > 0 {
		line += fmt.Sprintf("; %d %s a first backup", b.AwaitingFirst, app.Choose(b.AwaitingFirst == 1, "awaits", "await"))
	}
	if b.Checking > 0 {
		line += fmt.Sprintf("; %d %s being checked", b.Checking, app.Choose(b.Checking == 1, "is", "are"))
	}
	return line
}

func showHardware(t *app.Table, s view.Status) {
	if s.Leaderless {
		t.Row("nodes", fmt.Sprintf("%d, state unknown", s.Nodes))
		t.Row("disks", fmt.Sprintf("%d, state unknown", s.Disks))
		t.Row("space", "unknown")
		return
	}
	t.Row("nodes", fmt.Sprintf("%d of %d up", s.NodesUp, s.Nodes)+app.Choose(s.WithoutDisks > 0, fmt.Sprintf(", %d without disks", s.WithoutDisks), ""))
	t.Row("disks", fmt.Sprintf("%d of %d online", s.DisksOnline, s.Disks))
	t.Row("space", describeSpace(s))
	if len(s.DiskTypes) > 1 {
		for _, c := range s.DiskTypes {
			t.Row("  "+cmp.Or(c.Type, "no type"), fmt.Sprintf("%s used of %s on %s", block.FormatSize(c.Used), block.FormatSize(c.Capacity), text.Count(c.Disks, "disk")))
		}
	}
}

func describeSpace(s view.Status) string {
	size := block.FormatSize
	if s.Space == nil {
		return fmt.Sprintf("%s free of %s", size(s.Capacity-s.Used), size(s.Capacity))
	}
	return fmt.Sprintf("%s: %s live, %s reserved, %s reclaimable, %s free",
		size(s.Capacity), size(s.Space.Live), size(s.Space.Reserved), size(s.Space.Reclaimable), size(s.Space.Free))
}

// describeObject formats the subject of a condition, such as "volume NAME" or "disk ID".
func describeObject(o view.Object, claim string, diskName func(string) string) string {
	kind, name, named := o.Split()
	if !named {
		return kind
	}
	if _, err := block.ParseUUID(name); kind == "disk" && err == nil {
		return "disk " + diskName(name)
	}
	return kind + " " + withClaim(name, app.Choose(kind == "volume", claim, ""))
}

// withClaim formats a volume's name, as "shop/orders (pvc-1)" if it has a claim.
func withClaim(name, claim string) string {
	if claim == "" {
		return text.Quote(name)
	}
	return text.Quote(claim) + " (" + text.Quote(name) + ")"
}

const (
	statusWidth = 100 // columns
	// Without --all, this many causes are shown in full, and so many more by their problem alone.
	causesInFull, causesInBrief = 3, 7
)

func describeProblemCount(s view.Status) string {
	n := len(s.Causes)
	return text.Count(n, "problem") + app.Choose(n == 1, " needs", " need") + " attention"
}

func showProblems(t *app.Table, s view.Status, all bool, diskName func(string) string) {
	if s.Healthy {
		t.Line("All is well.")
		return
	}
	t.Line(describeProblemCount(s) + ":")
	for i, c := range s.Causes {
		if !all && i == causesInFull+causesInBrief {
			break
		}
		ShowCause(t, c, all || i < causesInFull, diskName)
	}
	switch {
	case all:
		t.Line("\nConditions:")
		ShowConditionLines(t, s.Conditions, diskName)
	case len(s.Causes) > causesInFull:
		t.Line(fmt.Sprintf("`gabion status --all` shows all %d in full.", len(s.Causes)))
	}
}

// ShowConditionLines does not wrap, so that grep finds whole conditions.
func ShowConditionLines(t *app.Table, list []view.Condition, diskName func(string) string) {
	for _, c := range list {
		t.Line(app.Printable(fmt.Sprintf("  %s: %s: %s %s", strings.ToUpper(c.Severity), describeObject(c.Object, c.Claim, diskName), app.WithPeriod(c.Problem), app.WithPeriod(c.Remedy))))
	}
}

// ShowCause writes a cause, in full or as its problem alone.
func ShowCause(t *app.Table, c view.Cause, full bool, diskName func(string) string) {
	_, name, _ := c.Object.Split()
	heading, subject := app.WithPeriod(c.Problem), describeObject(c.Object, c.Claims[name], diskName)
	if !strings.HasPrefix(strings.ToLower(heading), strings.ToLower(subject)+" ") { // a disk's name is long
		heading = subject + ": " + heading
	}
	heading = strings.ToUpper(c.Severity) + ": " + heading
	if !full {
		heading, _, _ = strings.Cut(heading, " For example, ")
	}
	t.Line(wrap("  ", "    ", heading))
	if !full {
		return
	}
	activity := c.Activity
	if c.SecondsLeft != nil {
		activity += fmt.Sprintf(" About %s left.", formatEstimate(time.Duration(*c.SecondsLeft)*time.Second))
	}
	for _, part := range [][2]string{{"Affects:", describeAffected(c)}, {"Doing:", activity}, {"Next:", app.WithPeriod(c.NextStep)}} {
		if part[1] != "" {
			label := fmt.Sprintf("    %-9s", part[0])
			t.Line(wrap(label, strings.Repeat(" ", len(label)), part[1]))
		}
	}
}

// describeAffected names a cause's volumes, unless it is about a single one that still serves.
func describeAffected(c view.Cause) string {
	if kind, _, _ := c.Object.Split(); c.Volumes == 0 || kind == "volume" && c.BlockedVolumes == 0 {
		return ""
	}
	names := view.All(func(name string) string { return withClaim(name, c.Claims[name]) }, c.Examples)
	if c.Volumes > int64(len(names)) {
		names = append(names, "...")
	}
	var counts []string
	if c.Volumes > c.Snapshots {
		counts = append(counts, text.Count(c.Volumes-c.Snapshots, "volume"))
	}
	if c.Snapshots > 0 {
		counts = append(counts, text.Count(c.Snapshots, "snapshot"))
	}
	blocked := app.Choose(c.BlockedVolumes == 0, "none", fmt.Sprint(c.BlockedVolumes))
	return fmt.Sprintf("%s, %s blocked: %s", strings.Join(counts, " and "), blocked, strings.Join(names, ", "))
}

// formatEstimate formats an estimate in a single unit.
func formatEstimate(d time.Duration) string {
	switch {
	case d < 2*time.Minute:
		return text.Count(int64(d/time.Second), "second")
	case d < 2*time.Hour:
		return text.Count(int64(d.Round(time.Minute)/time.Minute), "minute")
	}
	return text.Count(int64(d.Round(time.Hour)/time.Hour), "hour")
}

// unbreakable matches a word. A command in backquotes is part of one, so that it can be copied.
var unbreakable = regexp.MustCompile("(?:`[^`]*`|\\S)+")

// wrap fills lines of statusWidth. The first begins with prefix, and the others with indent.
func wrap(prefix, indent, text string) string {
	var lines []string
	line, gap := prefix, ""
	for _, word := range unbreakable.FindAllString(app.Printable(text), -1) {
		if gap != "" && utf8.RuneCountInString(line+gap+word) > statusWidth {
			lines, line, gap = append(lines, line), indent, ""
		}
		line, gap = line+gap+word, " "
	}
	return strings.Join(append(lines, line), "\n")
}
