package metadata

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// The types of events.
const (
	maintenanceStarted     = "MaintenanceStarted"
	maintenanceEnded       = "MaintenanceEnded"
	defaultReplicasChanged = "DefaultReplicasChanged"
	repositoryReplaced     = "RepositoryReplaced"
)

// Settings returns the cluster's maintenance, former defaults and backup policies. It may be nil.
func (v *View) Settings() *metapb.ClusterSettings { return v.settings }

// editSettings returns the settings for modification.
func (d *draft) editSettings() *metapb.ClusterSettings {
	d.settings = proto.CloneOf(cmp.Or(d.settings, &metapb.ClusterSettings{}))
	return d.settings
}

func (d *draft) setMaintenance(c *metapb.SetMaintenance) error {
	subject, was, n := "the cluster", d.settings.GetMaintenanceUntil(), d.Node(c.Node)
	switch {
	case c.Until < 0 || c.Expired && c.Until != 0:
		return fmt.Errorf("%w: a maintenance cannot end at %d", block.ErrInvalid, c.Until)
	case n != nil:
		subject, was = fmt.Sprintf("node %q", n.Name), n.MaintenanceUntil
	case c.Node != "":
		return fmt.Errorf("%w: there is no node %.80q: see `gabion node list`", block.ErrNotFound, c.Node)
	}
	switch {
	case was == c.Until || c.Expired && was > d.time:
		return nil
	case c.Until != 0:
		d.emit(&metapb.Event{Type: maintenanceStarted, Node: c.Node}, "%s is in maintenance until %s: rebuilds are postponed",
			subject, time.Unix(0, c.Until).UTC().Format(time.RFC3339))
	case c.Expired:
		d.emit(&metapb.Event{Type: maintenanceEnded, Node: c.Node}, "the maintenance of %s has expired", subject)
	default:
		d.emit(&metapb.Event{Type: maintenanceEnded, Node: c.Node}, "the maintenance of %s was ended", subject)
	}
	if n == nil {
		d.editSettings().MaintenanceUntil = c.Until
	} else {
		n = proto.CloneOf(n)
		n.MaintenanceUntil = c.Until
		d.nodes = d.nodes.Set(n.Name, n)
	}
	d.endReturns()
	return nil
}

// setDefaultReplicas changes no volume, because a stored policy has its defaults applied.
func (d *draft) setDefaultReplicas(replicas uint32) error {
	was := d.cluster.DefaultReplicas
	if err := checkDefaultReplicas(replicas); err != nil || replicas == was {
		return err
	}
	d.cluster = proto.CloneOf(d.cluster)
	d.cluster.DefaultReplicas = replicas
	s := d.editSettings()
	if i, found := slices.BinarySearch(s.FormerDefaultReplicas, was); !found {
		s.FormerDefaultReplicas = slices.Insert(s.FormerDefaultReplicas, i, was)
	}
	d.emit(&metapb.Event{Type: defaultReplicasChanged}, "the default number of replicas changed from %d to %d: existing volumes keep theirs", was, replicas)
	return nil
}

// tick adds the command's time to the clock record; see CLOCKS.md.
func (d *draft) tick() {
	s := d.editSettings()
	if s.Clock == nil {
		s.Clock = &metapb.ClockRecord{TickedAt: d.time}
	}
	s.Clock = s.Clock.Ticked(d.time)
}

// RepositoryLevel is the feature level from which the cluster records the repositories of its
// backup targets, and replaces lost backups.
const RepositoryLevel = 13

// DirectoryPrefix begins the name under which the cluster knows a client's backup directory.
const DirectoryPrefix = "dir:"

// maxDirectories bounds the records of a client that uses a new directory for every backup.
const maxDirectories = 100

var hexID = regexp.MustCompile(`^[0-9a-f]{16}$`)

// Repository returns the id of a target's repository, or "" if the cluster has recorded none.
func (v *View) Repository(target string) string {
	for _, r := range v.settings.GetRepositories() {
		if r.Target == target {
			return r.RepositoryId
		}
	}
	return ""
}

// HasBackedUpTo reports whether a volume's last scheduled backup went to a target. The target then
// has had a repository, even if an earlier release has not recorded it.
func (v *View) HasBackedUpTo(target string) bool {
	for vol := range v.Scheduled() {
		if state := vol.GetSchedules().GetBackup(); state.GetLast() != nil && state.GetTarget() == target {
			return true
		}
	}
	return false
}

func validRepository(target, id string) bool {
	hash, isDirectory := strings.CutPrefix(target, DirectoryPrefix)
	return hexID.MatchString(id) && (isDirectory && hexID.MatchString(hash) || metapb.ValidateBackupTarget(target) == nil)
}

func (d *draft) recordRepository(c *metapb.RecordRepositoryRequest) error {
	if !validRepository(c.GetTarget(), c.GetRepositoryId()) {
		return fmt.Errorf("%w: %.40q is not the id of a repository in a target %.40q", block.ErrInvalid, c.GetRepositoryId(), c.GetTarget())
	}
	was := d.Repository(c.Target)
	if was == c.RepositoryId || was != "" && !c.Replace {
		return nil
	}
	s := d.editSettings()
	s.Repositories = slices.DeleteFunc(s.Repositories, func(r *metapb.KnownRepository) bool { return r.Target == c.Target })
	s.Repositories = append(s.Repositories, &metapb.KnownRepository{Target: c.Target, RepositoryId: c.RepositoryId})
	for i, directories := len(s.Repositories)-1, 0; i >= 0; i-- {
		if strings.HasPrefix(s.Repositories[i].Target, DirectoryPrefix) {
			if directories++; directories > maxDirectories {
				s.Repositories = slices.Delete(s.Repositories, i, i+1)
			}
		}
	}
	if was != "" && !strings.HasPrefix(c.Target, DirectoryPrefix) {
		d.emit(&metapb.Event{Type: repositoryReplaced}, "backup target %q now uses the repository %s in place of %s", c.Target, c.RepositoryId, was)
	}
	return nil
}
