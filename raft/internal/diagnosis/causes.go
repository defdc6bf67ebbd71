package diagnosis

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	maxCauses     = 50 // in one answer
	similarCauses = 3  // listed one by one; more become a single entry
	causeExamples = 3
)

// cause is one root cause. See "Causes" in DESIGN.md.
type cause struct {
	kind                        causeKind
	object                      string
	problem, activity, nextStep string
	left                        time.Duration // 0: unknown
	error                       bool
	volumes                     map[*metapb.Volume]bool // the affected ones; true: I/O is blocked

	disk  string // the id of the disk that object names, if any
	label string // replaces object within a sentence, if set
	// summary is the object of a cause that is a problem of several volumes. Empty for other causes.
	summary string
	// likeness separates the causes of one kind that must not be merged.
	likeness string

	disks    []string // that are unavailable, full or leaving
	leaving  bool     // one of them is drained or lost, and still holds data
	overdue  bool     // one of them has a replica whose rebuild clock has expired
	obstacle string   // what keeps that data from moving
}

// explains adopts a condition's severity. The first condition also describes the cause.
func (c *cause) explains(x *metapb.Condition) {
	c.error = c.error || x.GetSeverity() == metapb.Condition_ERROR
	if c.problem == "" {
		c.object, c.problem, c.nextStep = cmp.Or(c.object, x.GetObject()), x.GetProblem(), x.GetRemedy()
	}
}

func (c *cause) affects(vol *metapb.Volume, blocked bool) {
	c.volumes[vol] = c.volumes[vol] || blocked
}

// blocked returns the volumes whose I/O cannot proceed, by name.
func (c *cause) blocked() []*metapb.Volume {
	return slices.DeleteFunc(c.byName(), func(vol *metapb.Volume) bool { return !c.volumes[vol] })
}

func (c *cause) byName() []*metapb.Volume {
	return slices.SortedFunc(maps.Keys(c.volumes), func(a, b *metapb.Volume) int { return cmp.Compare(a.GetName(), b.GetName()) })
}

// diagnoser collects the causes of one status. The functions that list conditions tell it of every
// problem that they find, including those that their lists omit.
type diagnoser struct {
	*Health
	downRacks    map[string][]string // the nodes of each rack that has several, and none up
	downWithData map[string]bool     // the nodes that are down, and hold volume data
	causes       []*cause
	index        map[causeKey]*cause
	backups      *metapb.BackupSummary // nil if no volume should have backups
}

type causeKey struct {
	kind causeKind
	name string
}

func newDiagnoser(in *Input) *diagnoser {
	d := &diagnoser{Health: in.Health(), index: map[causeKey]*cause{}}
	d.downRacks, d.downWithData = d.findDownRacks(), d.findDownWithData()
	return d
}

// name refers to a cause within a sentence.
func (c *cause) name() string { return cmp.Or(c.label, c.object) }

func (d *diagnoser) newCause(kind causeKind, object string) *cause {
	c := &cause{kind: kind, object: object, volumes: map[*metapb.Volume]bool{}}
	d.causes = append(d.causes, c)
	return c
}

// cause returns the cause with a key, which it creates if necessary.
func (d *diagnoser) cause(key causeKey, object string) *cause {
	if d.index[key] == nil {
		d.index[key] = d.newCause(key.kind, object)
	}
	return d.index[key]
}

func (d *diagnoser) ofNode(kind causeKind, node string) *cause {
	return d.cause(causeKey{kind, node}, "node "+node)
}

func (d *diagnoser) ofDisk(kind causeKind, disk *metapb.Disk) *cause {
	c := d.cause(causeKey{kind, disk.GetId()}, "disk "+disk.GetId())
	if c.disk == "" {
		c.disk, c.label = disk.GetId(), "disk "+metadata.DiskName(disk)
	}
	return c
}

// each makes every condition a cause of its own, and returns the conditions.
func (d *diagnoser) each(kind causeKind, list ...*metapb.Condition) []*metapb.Condition {
	for _, x := range list {
		d.newCause(kind, x.GetObject()).explains(x)
	}
	return list
}

// ofVolumes returns the cause that collects one problem of any number of volumes. group separates
// the problems of one kind.
func (d *diagnoser) ofVolumes(kind causeKind, group string) *cause {
	c := d.cause(causeKey{kind, group}, "")
	c.summary = cmp.Or(c.summary, "cluster")
	return c
}

// includes adds a volume to a cause from ofVolumes. Only the first volume is described.
func (c *cause) includes(vol *metapb.Volume, blocked bool, describe func() *metapb.Condition) {
	if c.affects(vol, blocked); c.problem == "" {
		c.explains(describe())
	}
}

// result returns the causes for an answer, the most urgent first.
func (d *diagnoser) result() (out []*metapb.Cause) {
	list := slices.DeleteFunc(d.causes, func(c *cause) bool { return c.problem == "" })
	for _, c := range list {
		c.error = c.error || len(c.disks) > 0 && len(c.blocked()) > 0
		if _, several := c.kind.about(); c.summary != "" && len(c.volumes) > 1 {
			c.object, c.problem = c.summary, fmt.Sprintf("%d %s. For example, %s: %s", len(c.volumes), several, c.describeObject(), c.problem)
		}
	}
	slices.SortStableFunc(list, func(a, b *cause) int {
		return cmp.Or(query.TrueFirst(a.error, b.error), cmp.Compare(a.kind, b.kind), cmp.Compare(len(b.volumes), len(a.volumes)))
	})
	if list = mergeSimilar(list); len(list) > maxCauses {
		rest := union(list[maxCauses-1:])
		rest.kind, rest.activity, rest.left = omittedCauses, "", 0
		rest.problem = omits(len(list)-maxCauses+1, "cause")
		rest.nextStep = "Resolve the listed ones first. `gabion status --all` lists the conditions."
		list = append(list[:maxCauses-1], rest)
	}
	for _, c := range list {
		out = append(out, c.export())
	}
	return out
}

// mergeSimilar replaces more than similarCauses of a kind with one entry, in the first one's place.
func mergeSimilar(list []*cause) (merged []*cause) {
	similar := map[causeKey][]*cause{}
	for _, c := range list {
		key := causeKey{c.kind, c.likeness}
		similar[key] = append(similar[key], c)
	}
	for _, c := range list {
		switch group := similar[causeKey{c.kind, c.likeness}]; {
		case len(group) <= similarCauses || c.summary != "":
			merged = append(merged, c)
		case c == group[0]:
			merged = append(merged, summarise(group))
		}
	}
	return merged
}

func summarise(group []*cause) *cause {
	c, example := union(group), group[0]
	_, several := c.kind.about()
	var others []string
	for _, other := range group[1:] {
		others = append(others, other.name())
	}
	c.problem = fmt.Sprintf("%d %s. For example, %s: %s The others: %s.", len(group), several, example.name(), example.problem, text.FirstFew(others, itemsNamed))
	if c.activity != "" {
		c.activity = fmt.Sprintf("For %s: %s", example.name(), c.activity)
	}
	return c
}

// union returns the first cause of a list, extended to the volumes of all.
func union(list []*cause) *cause {
	c := *list[0]
	c.object, c.volumes = "cluster", map[*metapb.Volume]bool{}
	for _, other := range list {
		for vol, blocked := range other.volumes {
			c.affects(vol, blocked)
		}
	}
	return &c
}

func (c *cause) export() *metapb.Cause {
	name, _ := c.kind.about()
	out := &metapb.Cause{
		Error: c.error, Kind: name, Object: Clip(c.object),
		Problem: Clip(c.problem), Activity: Clip(c.activity), NextStep: Clip(c.nextStep),
	}
	if c.left > 0 {
		seconds := int64((c.left + time.Second - 1) / time.Second)
		out.SecondsLeft = &seconds
	}
	c.exportVolumes(out)
	return out
}

// exportVolumes counts and names the affected volumes.
func (c *cause) exportVolumes(out *metapb.Cause) {
	volumes := c.reported()
	slices.SortStableFunc(volumes, func(a, b *metapb.Volume) int {
		return cmp.Or(query.TrueFirst(c.volumes[a], c.volumes[b]), query.TrueFirst(!a.GetSnapshot(), !b.GetSnapshot()))
	})
	out.Volumes, out.Claims = int64(len(volumes)), map[string]string{}
	for i, vol := range volumes {
		if i < causeExamples { // a volume that is the object is the only one
			out.Examples = append(out.Examples, vol.GetName())
			if servesClaim(vol) {
				out.Claims[vol.GetName()] = vol.GetClaim().Text()
			}
		}
		if c.volumes[vol] {
			out.BlockedVolumes++
		}
		if vol.GetSnapshot() {
			out.Snapshots++
		}
	}
}

// reported returns the affected volumes by name. It omits the snapshot that a backup schedule keeps
// if a node or a disk affects its source at least as badly.
func (c *cause) reported() []*metapb.Volume {
	if c.summary != "" {
		return c.byName()
	}
	blockedByID := map[string]bool{}
	for vol, blocked := range c.volumes {
		blockedByID[vol.GetId()] = blocked
	}
	return slices.DeleteFunc(c.byName(), func(vol *metapb.Volume) bool {
		blocked, affected := blockedByID[vol.GetSource().GetVolumeId()]
		return vol.GetSchedules().GetMadeBy() == metapb.ScheduleKind_SCHEDULE_BACKUP && affected && (blocked || !c.volumes[vol])
	})
}

// describeObject returns the object for a sentence, with the claim if it is a volume.
func (c *cause) describeObject() string {
	if name, ok := strings.CutPrefix(c.object, "volume "); ok {
		for vol := range c.volumes {
			if vol.GetName() == name {
				return "volume " + volumeName(vol)
			}
		}
	}
	return c.object
}

// volumeName refers to a volume in a sentence, as "shop/orders (pvc-1)" if it has a claim.
func volumeName(vol *metapb.Volume) string {
	if !servesClaim(vol) {
		return vol.GetName()
	}
	return vol.GetClaim().Text() + " (" + vol.GetName() + ")"
}

// servesClaim is false for a deleted volume, whose claim may have another volume by now.
func servesClaim(vol *metapb.Volume) bool { return vol.GetClaim() != nil && vol.GetDeletion() == nil }
