package metadata

import (
	"cmp"
	"fmt"
	"slices"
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
