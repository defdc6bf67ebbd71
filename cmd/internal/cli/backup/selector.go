package backup

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/backup/succession"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/server/backup/transfer"
)

const selectorHelp = `BACKUP is the id of a backup, or the name, id or NAMESPACE/CLAIM of a volume. For
a volume, the command uses its newest backup, or the newest one --before a time.
It refuses if several clusters or volumes may have that volume's current data.`

// selector holds the flags that choose a backup by the name of its volume, under the rules for claims.
type selector struct{ succession.Selection }

func addSelectorFlags(cmd *cobra.Command) *selector {
	s, f := &selector{succession.Selection{Target: "TARGET", Spelling: map[string]string{
		succession.BackupKey: "BACKUP", succession.BeforeKey: "--before", succession.ClusterKey: "--cluster", succession.IgnoreKey: "--ignore",
	}}}, cmd.Flags()
	f.Var(app.Flag(&s.Before, "TIME", units.FormatTime, parseTime), "before", "use only backups that were taken before this time, such as \"2026-01-02 15:04\"")
	f.StringSliceVar(&s.Clusters, "cluster", nil, "use only the backups of the cluster with this `ID`; may be repeated")
	f.StringSliceVar(&s.Ignored, "ignore", nil, "ignore the backups of the volume with this `ID`; may be repeated")
	return s
}

func parseTime(s string) (time.Time, error) {
	t, ok := units.ParseTime(s, time.Local)
	if !ok || t.IsZero() {
		return t, errors.New(`give a time such as "2026-01-02 15:04" or 2026-01-02T15:04:05Z`)
	}
	return t, nil
}

func isID(source string) bool { return backup.CheckID(source) == nil }

// check refuses an empty list of clusters, and the flags beside the id of a backup.
func (s *selector) check(source string) error {
	if s.Clusters != nil && len(s.Clusters) == 0 {
		return process.Usagef("--cluster is empty: give the id of a cluster, or omit the flag")
	}
	if isID(source) && (!s.Before.IsZero() || s.Clusters != nil || s.Ignored != nil) {
		return process.Usagef("--before, --cluster and --ignore choose a backup: omit them, or give a volume in place of the backup's id")
	}
	return nil
}

// find returns the backup that an argument stands for. It returns an incomplete backup without an error,
// and an unfinished one with its error.
func (s *selector) find(ctx context.Context, from *place, repo repository, source string) (backup.Backup, error) {
	if isID(source) {
		return usable(ctx, repo, source)
	}
	list, err := repo.Search(ctx, source)
	if err != nil {
		return backup.Backup{}, err
	}
	b, err := s.choose(list, source, historyOf(list, source))
	if err == nil {
		from.notice(fmt.Sprintf("using backup %s of volume %s as of %s", b.ID, text.Quote(b.VolumeName), app.LocalTime(b.TakenAt)))
	}
	return b, err
}

// historyOf returns the history of a claim, or else of the volumes with a name or an id.
func historyOf(list []backup.Backup, source string) []succession.Backup {
	if slices.ContainsFunc(list, func(b backup.Backup) bool { return b.Claim() == source || b.FormerClaim == source }) {
		return backup.History(list, source)
	}
	histories := backup.Histories(list)
	history := histories[source]
	for _, named := range histories { // the source may be a volume's id
		history = append(history, slices.DeleteFunc(slices.Clone(named), func(b succession.Backup) bool {
			return b.Volume != source && (!b.Unreadable || !backup.IsOfVolume(b.ID, source))
		})...)
	}
	return append(history, histories[""]...)
}

// choose returns the backup of a list that has the current data of one name.
func (s *selector) choose(list []backup.Backup, name string, history []succession.Backup) (backup.Backup, error) {
	if len(history) == 0 {
		return backup.Backup{}, fmt.Errorf("%w: %s is no backup's id, and no volume of that name has a backup: see `gabion backup list --target TARGET`", block.ErrNotFound, text.Quote(name))
	}
	selection := s.Selection
	selection.Name = name
	chosen, err := selection.Choose(history)
	if err != nil {
		return backup.Backup{}, fmt.Errorf("%w: %w", block.ErrPrecondition, err)
	}
	return list[slices.IndexFunc(list, func(b backup.Backup) bool { return b.ID == chosen.ID })], nil
}

// usable returns a finished or incomplete backup.
func usable(ctx context.Context, repo repository, id string) (backup.Backup, error) {
	b, err := transfer.Restorable(ctx, repo, id)
	if b.State == backup.Incomplete {
		return b, nil
	}
	return b, err
}
