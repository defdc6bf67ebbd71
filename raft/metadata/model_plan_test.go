package metadata

import (
	"cmp"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// TestMovesAgainstModel keeps a few volumes open, so that plans, policy changes, snapshots and the
// steps of primaries interleave.
func TestMovesAgainstModel(t *testing.T) {
	t.Parallel()
	for i := range uint64(5) {
		t.Run(fmt.Sprint("seed=", *seed, ",", i), func(t *testing.T) {
			t.Parallel()
			againstModel(t, &generator{source: rand.New(rand.NewPCG(*seed, i)), moving: true}, 1000)
		})
	}
}

// planning makes a command about moves or policies, or one that prepares for them.
func (g *generator) planning(c *metapb.Command, v *View) {
	vol := g.volume(v)
	key := volumeID(vol)
	generation, group := v.Grant(key).GetGeneration(), uint32(g.IntN(3))
	f := &metapb.FencedCommand{}
	c.Kind = fenced(v, vol, f).Kind
	switch k := g.IntN(20); {
	case len(v.Nodes()) < 3 || levelOf(v) < 9:
		c.Kind = g.putNode()
	case v.Volume(key) == nil:
		g.any(c, v)
	case generation == 0:
		c.Kind = &metapb.Command_GrantPrimary{GrantPrimary: &metapb.GrantPrimary{VolumeId: vol, Node: "n1", Process: v.Node("n1").GetProcess()}}
	case !v.Grant(key).Opened || v.ExtentGroupCount(key) == 0 || k < 4:
		c.Kind = &metapb.Command_Fenced{Fenced: g.fenced(v, vol)}
	case k < 5:
		paused := g.IntN(3) == 0
		c.Kind = &metapb.Command_SetRebalance{SetRebalance: &metapb.SetRebalance{Paused: &paused}}
	case k < 6:
		c.Kind = &metapb.Command_CreateVolume{CreateVolume: g.clone(v, vol)}
	case k < 9:
		changes := &metapb.Policy{Replicas: uint32(g.IntN(4)), Durability: metapb.Policy_Durability(g.IntN(3))}
		c.Kind = &metapb.Command_SetPolicy{SetPolicy: &metapb.SetPolicy{VolumeId: vol, Changes: changes}}
	case k < 13:
		e := &metapb.VolumeMove{VolumeId: vol}
		if !g.seldom() {
			e.Move = &metapb.Move{FromDisk: g.one("", g.replicaDisk(v, key)), ToDisk: g.one("", id(fmt.Sprint("d", 2+g.IntN(7)))),
				ExtentGroups: []uint32{group, (group + 1) % 3}, Reason: metapb.Move_Reason(1 + g.IntN(5))}
		}
		c.Kind = &metapb.Command_PlanMoves{PlanMoves: &metapb.PlanMoves{Moves: []*metapb.VolumeMove{e}}}
	case k < 14:
		f.Kind = &metapb.FencedCommand_ConfirmWriteThrough{ConfirmWriteThrough: &metapb.ConfirmWriteThrough{}}
	case k < 18 && v.Map(key).Move.GetToDisk() != "":
		m := v.Move(key)
		f.Kind = &metapb.FencedCommand_MoveExtentGroup{MoveExtentGroup: &metapb.MoveExtentGroup{
			ExtentGroup: v.NextPlacement(key, block.GroupIndex(m.ExtentGroups[0])), Replicas: []*metapb.Replica{g.replica(m.ToDisk, generation)}}}
	default:
		f.Kind = &metapb.FencedCommand_DropReplica{DropReplica: &metapb.DropReplica{DiskId: g.replicaDisk(v, key), ExtentGroups: []uint32{group, 0}}}
	}
}

// modelMove is a volume's move if it has extent groups.
type modelMove struct {
	from, to     string
	reason       metapb.Move_Reason
	extentGroups []uint32
}

func (o modelMove) only(keep func(group uint32) bool) modelMove {
	if o.extentGroups = slices.DeleteFunc(slices.Clone(o.extentGroups), func(group uint32) bool { return !keep(group) }); len(o.extentGroups) == 0 {
		return modelMove{}
	}
	return o
}

func moveOf(m *metapb.Move) modelMove {
	return modelMove{m.GetFromDisk(), m.GetToDisk(), m.GetReason(), m.GetExtentGroups()}
}

// unfinished keeps the extent groups that a move would still change.
func (v *modelVolume) unfinished(o modelMove) modelMove {
	return o.only(func(group uint32) bool {
		disks := strings.Fields(v.extentGroups[group])
		surplus := len(disks) - int(v.replicas)
		return len(disks) > 0 && !slices.Contains(disks, o.to) && (o.to != "" || surplus > 0) &&
			(slices.Contains(disks, o.from) || o.from == "" && surplus < 0)
	})
}

// possible also requires a target on a node of its own.
func (m *model) possible(v *modelVolume, o modelMove) modelMove {
	node := m.disks[o.to].node
	return v.unfinished(o).only(func(group uint32) bool {
		return o.to == "" || node != "" && !slices.ContainsFunc(strings.Fields(v.extentGroups[group]), func(d string) bool { return d != o.from && m.disks[d].node == node })
	})
}

func (m *model) plan(e *metapb.VolumeMove) error {
	if e.Move != nil && e.Move.FromDisk == e.Move.ToDisk {
		return block.ErrInvalid
	}
	v := m.volumes[e.VolumeId]
	if next := m.possible(v, moveOf(e.Move)); (e.Move == nil || next.extentGroups != nil) && fmt.Sprint(next) != fmt.Sprint(v.move) {
		v.move = next
		v.version++
	}
	return nil
}

func (m *model) setPolicy(c *metapb.SetPolicy, level uint32) error {
	v := m.volumes[c.VolumeId]
	if c.Changes.Checksums != nil {
		v.setChecksums(*c.Changes.Checksums)
		return nil
	}
	if wider := *v; c.Changes.Replicas > v.replicas {
		wider.replicas = c.Changes.Replicas
		delete(m.volumes, c.VolumeId)
		err := m.provision(&wider, level)
		if m.volumes[c.VolumeId] = v; err != nil {
			return err
		}
	}
	m.want(c.VolumeId, c.Changes.Replicas, c.Changes.Durability)
	return nil
}

func (m *model) want(id string, replicas uint32, durability metapb.Policy_Durability) {
	var inherited metapb.Policy_Durability
	if replicas == 1 {
		inherited = cmp.Or(durability, m.volumes[id].durability)
	}
	for other, s := range m.volumes {
		if s.snapshot && s.source == id && m.family(other) == m.family(id) {
			m.want(other, replicas, inherited)
		}
	}
	v := m.volumes[id]
	replicas, durability = cmp.Or(replicas, v.replicas), cmp.Or(durability, v.durability)
	if replicas == v.replicas && durability == v.durability {
		return
	}
	if durability != v.durability {
		v.unconfirmed = durability == metapb.Policy_WRITE_THROUGH && len(v.extentGroups) > 0 && !v.snapshot
	}
	v.replicas, v.durability = replicas, durability
	v.move = m.possible(v, v.move)
	v.version++
}

func (v *modelVolume) confirmWriteThrough() error {
	for d, replica := range v.records {
		if v.unconfirmed && replica.in && replica.admitted != v.generation && v.uses(d) {
			return block.ErrPrecondition
		}
	}
	if v.durability != metapb.Policy_WRITE_THROUGH {
		return block.ErrPrecondition
	}
	v.unconfirmed = false
	return nil
}

func (m *model) dropReplica(v *modelVolume, c *metapb.DropReplica) error {
	dropped, ok := v.records[c.DiskId]
	if !ok {
		return block.ErrInvalid
	}
	groups := maps.Clone(v.extentGroups)
	for _, group := range c.ExtentGroups {
		if !strings.Contains(groups[group], c.DiskId) {
			continue
		}
		rest, good := strings.Fields(strings.Replace(groups[group], c.DiskId, "", 1)), 0
		for _, d := range rest {
			if v.records[d].in && v.records[d].admitted == v.generation && m.disks[d].state != metapb.Disk_FAILED && !m.disks[d].lost {
				good++
			}
		}
		if good < int(v.replicas) || dropped.in && good < len(rest) {
			return block.ErrPrecondition
		}
		groups[group], dropped.moved = strings.Join(rest, " "), v.generation
	}
	v.extentGroups, v.records[c.DiskId] = groups, dropped
	return nil
}

// width is the effective number of replicas.
func (v *modelVolume) width() int {
	var widths []int
	for _, disks := range v.extentGroups {
		widths = append(widths, len(strings.Fields(disks)))
	}
	if widths == nil {
		return int(v.replicas)
	}
	return slices.Min(widths)
}

func (v *modelVolume) allowsWidth(n int, level uint32) bool {
	return n == v.width() || level >= 9 && n >= 1 && n <= 3
}

func (m *model) family(id string) string {
	if v := m.volumes[id]; v != nil && v.source != "" {
		return m.family(v.ancestor)
	}
	return id
}

// keepFamily links the clones of a volume that is about to be deleted to their family.
func (m *model) keepFamily(id string) {
	for _, v := range m.volumes {
		if v.ancestor == id && m.family(id) != id {
			v.ancestor = m.family(id)
			v.version++
		}
	}
}

func (m *model) describePlan(id string) string {
	v, relatives := m.volumes[id], 0
	for other, o := range m.volumes {
		if other != id && !o.pending && m.family(other) == m.family(id) {
			relatives++
		}
	}
	move := v.move.only(func(uint32) bool { return !v.pending && (!m.paused || v.move.reason == metapb.Move_REBUILD) })
	return fmt.Sprintln("plan", move, v.width(), v.durability, v.unconfirmed, m.family(id), relatives)
}

func describePlan(view *View, id block.VolumeID) string {
	effective, wanted := view.Volume(id).Policy, view.Volume(id).Wanted()
	return fmt.Sprintln("plan", moveOf(view.Map(id).Move), effective.Replicas, wanted.Durability, effective.Durability != wanted.Durability,
		view.Family(id).String(), len(view.Relatives(id)))
}
