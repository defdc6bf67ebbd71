package metadata

import (
	"fmt"
	"math/rand/v2"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// source chooses: math/rand for long logs, rapid for short ones that shrink.
type source interface{ IntN(n int) int }

var _ source = (*rand.Rand)(nil)

// generator makes commands that are likely to mean something in a state: some
// repeat, some come late, some contradict.
type generator struct {
	source
	ids    int  // drawn so far, for new volumes and attachments
	moving bool // most commands are about moves and policies
	// sharing: all commands are about shared attachments, or prepare for them.
	sharing bool
	// scrubbing: half of the commands are about scrubs and corruption.
	scrubbing bool
	// loading: most commands are about one volume that is being loaded.
	loading bool
	// failing: most commands are about nodes and their outages.
	failing bool
}

func (g *generator) one(of ...string) string { return of[g.IntN(len(of))] }

func (g *generator) seldom() bool { return g.IntN(8) == 0 }

const generatedExtent = block.MinExtentSize // an extent group is 4 MiB

func (g *generator) command(v *View) *metapb.Command {
	c := &metapb.Command{Level: g.level(v), Time: int64(g.IntN(1000))}
	switch {
	case v.Cluster() == nil:
		c.Kind = &metapb.Command_InitCluster{InitCluster: &metapb.InitCluster{ClusterId: id("c1"), ExtentSize: generatedExtent, DefaultReplicas: 1, Overcommit: 1}}
	case len(v.Nodes()) == 0:
		c.Kind = g.putNode()
	case g.failing && !g.seldom():
		g.outage(c)
	case g.sharing:
		g.share(c, v)
	case g.loading && !g.seldom():
		g.load(c, v)
	case g.scrubbing && g.IntN(2) == 0:
		g.scrub(c, v)
	case g.moving != g.seldom():
		g.planning(c, v)
	default:
		g.any(c, v)
	}
	c.Level = max(c.Level, introducedAt(c))
	return c
}

func (g *generator) any(c *metapb.Command, v *View) {
	vol := g.volume(v)
	switch k := g.IntN(100); {
	case k < 1:
		c.Kind = &metapb.Command_RemoveNode{RemoveNode: &metapb.RemoveNode{Name: g.one("n1", "n2", "n3", "n4")}}
	case k < 7:
		c.Kind = g.putNode()
	case k < 12:
		node := g.one("n1", "n2", "n3")
		c.Kind = &metapb.Command_PutDisks{PutDisks: &metapb.PutDisks{Node: node, Disks: g.disks(node)}}
	case k < 24:
		c.Kind = &metapb.Command_CreateVolume{CreateVolume: &metapb.CreateVolume{Id: g.volumeID(v), Name: g.one("a", "b", "c", "d", "e"),
			Size: g.size(), Policy: g.policy(), Rack: g.rack(v)}}
	case k < 27 && levelOf(v) >= 8:
		c.Kind = &metapb.Command_CreateVolume{CreateVolume: g.clone(v, vol)}
	case k < 30:
		c.Kind = &metapb.Command_ResizeVolume{ResizeVolume: &metapb.ResizeVolume{Id: vol, Size: g.size()}}
	case k < 34:
		c.Kind = &metapb.Command_DeleteVolume{DeleteVolume: &metapb.DeleteVolume{Id: vol}}
	case k < 42:
		g.ids++
		a := &metapb.Attachment{Id: id(fmt.Sprint("a", g.ids)), VolumeId: vol, Node: g.one("k1", "k2", "k3"), ReadOnly: g.IntN(3) > 0, Token: []byte(fmt.Sprintf("%032d", g.ids)),
			Foreign: levelOf(v) >= 3 && g.IntN(3) == 0, Alone: levelOf(v) >= 3 && g.IntN(3) == 0,
			Device: levelOf(v) >= 6 && g.IntN(3) == 0, Shared: levelOf(v) >= 9 && g.IntN(3) == 0}
		c.Kind = &metapb.Command_AttachVolume{AttachVolume: &metapb.AttachVolume{Attachment: a, Version: uint64(g.IntN(2) * g.IntN(5))}}
	case k < 48:
		c.Kind = &metapb.Command_DetachVolume{DetachVolume: &metapb.DetachVolume{VolumeId: vol, AttachmentId: g.attachment(v, vol)}}
	case k < 58:
		c.Kind = &metapb.Command_GrantPrimary{GrantPrimary: &metapb.GrantPrimary{VolumeId: vol, Node: g.one("n1", "n2", "n3"), Process: g.one("p1", "p2")}}
	case k < 59 && levelOf(v) >= 6 && g.IntN(2) == 0:
		c.Kind = &metapb.Command_DeclareLost{DeclareLost: g.loss(v, vol)}
	case k < 59:
		c.Kind = &metapb.Command_PutConsumer{PutConsumer: &metapb.PutConsumer{Consumer: &metapb.Consumer{Name: g.one("k1", "k2"),
			Rack: g.one("r1", "r2"), MaxVolumes: uint32(g.IntN(4))}}}
	case k < 62:
		c.Kind = &metapb.Command_SetFormat{SetFormat: &metapb.SetFormat{VolumeId: vol, AttachmentId: g.attachment(v, vol),
			Format: metapb.Volume_Format(g.IntN(4))}}
	case k < 64 && levelOf(v) >= 7:
		c.Kind = &metapb.Command_MarkDisks{MarkDisks: &metapb.MarkDisks{Mark: metapb.MarkDisks_Mark(g.IntN(4)), Disks: []string{g.replicaDisk(v, volumeID(vol))}}}
	case k < 64:
		c.Kind = &metapb.Command_RecordEvent{RecordEvent: &metapb.RecordEvent{Event: &metapb.Event{Type: "SomethingHappened", VolumeId: vol}}}
	default:
		c.Kind = &metapb.Command_Fenced{Fenced: g.fenced(v, vol)}
	}
}

// clone usually clones an existing volume, with that volume's settings.
func (g *generator) clone(v *View, source string) *metapb.CreateVolume {
	c := &metapb.CreateVolume{Id: g.volumeID(v), Name: g.one("a", "b", "c", "d", "e", "f", "g"), Policy: g.policy(), Source: source, Snapshot: g.IntN(2) > 0}
	if of := v.Volume(volumeID(source)); of != nil && !g.seldom() {
		c.Policy, c.Rack = of.Wanted(), of.Rack
	}
	c.Converge = g.moving && g.IntN(2) == 0
	if g.IntN(4) == 0 {
		c.Size = g.size()
	}
	return c
}

// made usually returns a pending clone.
func (g *generator) made(v *View, source block.VolumeID) (id string, generation uint64) {
	if clones := v.Map(source).GetPendingClones(); len(clones) > 0 && !g.seldom() {
		c := clones[g.IntN(len(clones))]
		return c.Volume.Id, c.Generation + uint64(g.IntN(4))
	}
	return g.volume(v), uint64(g.IntN(4))
}

// level usually returns the cluster's feature level.
func (g *generator) level(v *View) uint32 {
	if g.seldom() {
		return uint32(1 + g.IntN(Level))
	}
	return levelOf(v)
}

// levelOf is View.Level without the floor, so that the logs also cover the replay of older releases.
func levelOf(v *View) uint32 {
	announced := uint32(Level)
	for _, n := range v.Nodes() {
		announced = min(announced, n.FeatureLevel)
	}
	if len(v.Nodes()) == 0 {
		announced = 0
	}
	return max(v.StoredLevel(), announced)
}

// introducedAt returns the lowest level at which a log can hold a generated command.
func introducedAt(c *metapb.Command) uint32 {
	f, v, a := c.GetFenced(), c.GetCreateVolume(), c.GetAttachVolume().GetAttachment()
	switch {
	case c.GetPlanMoves() != nil, c.GetSetPolicy() != nil, c.GetSetRebalance() != nil, c.GetRecordOutage() != nil, v.GetConverge(),
		f.GetDropReplica() != nil, f.GetConfirmWriteThrough() != nil, f.GetMarkOut().GetFull(), usesChecksums(c), usesLoads(c),
		a.GetShared(), a.GetSoleWriter(), v.GetPolicy().GetEncrypted():
		return 9
	case v.GetSource() != "", f.GetTakeClone() != nil, f.GetFinishClone() != nil:
		return 8
	case c.GetMarkDisks() != nil, f.GetMoveExtentGroup() != nil:
		return 7
	case c.GetDeclareLost() != nil, a.GetDevice():
		return 6
	case f.GetMarkOut() != nil, f.GetMarkIn() != nil, slices.ContainsFunc(f.GetCommitExtentGroups().GetReplicas(), isOut):
		return 5
	case c.GetRemoveNode() != nil, c.GetPutNode().GetNode().GetDirectory() != "":
		return 4
	case a.GetForeign(), a.GetAlone():
		return 3
	case c.GetSetFormat() != nil, c.GetPutConsumer() != nil, v.GetRack() != "":
		return 2
	}
	return firstLevel
}

func (g *generator) rack(v *View) string {
	if levelOf(v) < 2 {
		return ""
	}
	return g.one("", "r1", "r2")
}

func (g *generator) putNode() *metapb.Command_PutNode {
	name := g.one("n1", "n2", "n3")
	c := &metapb.PutNode{Node: &metapb.Node{Name: name, Rack: g.one("r1", "r2"), Process: g.one("p1", "p1", "p2"), FeatureLevel: uint32(1 + g.IntN(Level))}, Disks: g.disks(name)}
	if g.IntN(4) > 0 { // otherwise few clusters would reach the new features
		c.Node.FeatureLevel = Level
	}
	if g.seldom() {
		c.Node.Directory = g.one("e1", "e1", "e2")
	}
	if g.seldom() && len(c.Disks) > 0 {
		c.MovedDisks = []string{c.Disks[0].Id}
	}
	return &metapb.Command_PutNode{PutNode: c}
}

// disks are mostly the node's own two, of 4 to 16 MiB.
func (g *generator) disks(node string) []*metapb.Disk {
	var disks []*metapb.Disk
	for i := range 2 {
		if g.seldom() {
			continue
		}
		number := int(node[1]-'0')*2 + i
		if g.seldom() && i == 0 {
			number = 2 + g.IntN(6)
		}
		if len(disks) > 0 && disks[0].Id == id(fmt.Sprint("d", number)) {
			continue
		}
		d := &metapb.Disk{Id: id(fmt.Sprint("d", number)), Path: "/d", Capacity: 16 << 20, State: metapb.Disk_ONLINE,
			Incarnation: g.incarnation()}
		if g.seldom() {
			d.State = metapb.Disk_State(1 + g.IntN(3))
		}
		if g.moving {
			d.Capacity *= 4
		}
		d.Available = d.Capacity / int64(1+g.IntN(3))
		d.Reflink = !g.seldom()
		disks = append(disks, d)
	}
	return disks
}

func (g *generator) size() int64 { return int64(1+g.IntN(12)) << 20 }

func (g *generator) policy() *metapb.Policy {
	return &metapb.Policy{Replicas: uint32(1 + g.IntN(2)), Spread: metapb.Policy_NODE, Access: metapb.Policy_Access(1 + g.IntN(2)),
		Durability: metapb.Policy_FLUSH, OnFull: metapb.Policy_WAIT, BlockSize: 4096}
}

// volumeID is mostly new, at times one that was drawn before.
func (g *generator) volumeID(v *View) string {
	if g.seldom() {
		return g.volume(v)
	}
	g.ids++
	return id(fmt.Sprint("v", g.ids))
}

// volume is mostly a live one.
func (g *generator) volume(v *View) string {
	if live := v.Volumes(Position{}, 0); len(live) > 0 && !g.seldom() {
		return live[g.IntN(len(live))].Id
	}
	return id(fmt.Sprint("v", 1+g.IntN(g.ids+1)))
}

func (g *generator) attachment(v *View, vol string) string {
	if a := v.Attachments(volumeID(vol)); len(a) > 0 && !g.seldom() {
		return a[g.IntN(len(a))].Id
	}
	return id(fmt.Sprint("a", 1+g.IntN(g.ids+1)))
}

func (g *generator) fenced(v *View, vol string) *metapb.FencedCommand {
	key := volumeID(vol)
	grant, now := v.Grant(key), v.Volume(key)
	f := &metapb.FencedCommand{Fence: &metapb.Fence{VolumeId: vol, Generation: grant.GetGeneration(), Version: now.GetVersion()}}
	if g.seldom() {
		f.Fence.Generation -= uint64(g.IntN(2))
		f.Fence.Version -= uint64(g.IntN(2))
	}
	switch k := g.IntN(20); {
	case k >= 16 && levelOf(v) >= 8:
		made, generation := g.made(v, key)
		if k < 18 {
			f.Kind = &metapb.FencedCommand_TakeClone{TakeClone: &metapb.TakeClone{VolumeId: made, Generation: generation}}
		} else {
			f.Kind = &metapb.FencedCommand_FinishClone{FinishClone: &metapb.FinishClone{VolumeId: made}}
		}
	case k < 3 || k < 9 && !grant.GetOpened():
		f.Kind = &metapb.FencedCommand_Takeover{Takeover: &metapb.Takeover{Replicas: g.replicas(v, key, grant.GetGeneration()), RaiseCacheEpoch: g.seldom()}}
	case k < 8:
		f.Kind = &metapb.FencedCommand_CommitExtentGroups{CommitExtentGroups: g.extentGroups(v, now, grant.GetGeneration())}
	case k < 9:
		sizes := []int64{now.GetSize(), now.GetWantedSize(), now.GetWantedSize(), g.size()}
		f.Kind = &metapb.FencedCommand_ConfirmSize{ConfirmSize: &metapb.ConfirmSize{Size: sizes[g.IntN(len(sizes))]}}
	case k < 11:
		f.Kind = &metapb.FencedCommand_MarkOut{MarkOut: &metapb.MarkOut{DiskId: g.replicaDisk(v, key), Restarted: g.seldom(), Full: g.seldom(), Least: uint32(g.IntN(3))}}
	case k < 13:
		m := g.replica(g.replicaDisk(v, key), grant.GetGeneration())
		if g.seldom() {
			m.State = metapb.Replica_OUT
		}
		f.Kind = &metapb.FencedCommand_MarkIn{MarkIn: &metapb.MarkIn{Replica: m}}
	case k < 15 && levelOf(v) >= 7:
		f.Kind = &metapb.FencedCommand_MoveExtentGroup{MoveExtentGroup: g.move(v, key, grant.GetGeneration())}
	default:
		f.Kind = &metapb.FencedCommand_ConfirmDetach{ConfirmDetach: &metapb.ConfirmDetach{AttachmentId: g.attachment(v, vol)}}
	}
	return f
}

// move usually migrates an existing extent group to one other disk.
func (g *generator) move(v *View, key block.VolumeID, generation uint64) *metapb.MoveExtentGroup {
	c, disks := &metapb.MoveExtentGroup{ExtentGroup: &metapb.ExtentGroup{Index: uint32(g.IntN(4))}}, v.Disks()
	for group := range v.ExtentGroups(key) {
		if c.ExtentGroup = group; g.IntN(2) == 0 {
			break
		}
	}
	for i := range c.ExtentGroup.Disks {
		if to := disks[g.IntN(len(disks))].Id; i == 0 || g.seldom() {
			if c.ExtentGroup.Disks[i] = to; g.IntN(2) == 0 {
				c.Replicas = append(c.Replicas, g.replica(to, generation))
			}
		}
	}
	return c
}

func (g *generator) loss(v *View, vol string) *metapb.DeclareLost {
	c := &metapb.DeclareLost{VolumeId: vol, Version: v.Volume(volumeID(vol)).GetVersion()}
	if g.seldom() {
		c.Version--
	}
	for range 1 + g.IntN(2) {
		c.Disks = append(c.Disks, g.replicaDisk(v, volumeID(vol)))
	}
	return c
}

func (g *generator) replicas(v *View, key block.VolumeID, generation uint64) []*metapb.Replica {
	var replicas []*metapb.Replica
	for _, m := range v.ReplicaRecords(key) {
		next := g.replica(m.DiskId, generation)
		switch g.IntN(6) {
		case 0:
			next.State = metapb.Replica_OUT
		case 1:
			next.State, next.AdmittedGeneration = m.State, m.AdmittedGeneration
		}
		if g.IntN(64) > 0 {
			replicas = append(replicas, next)
		}
	}
	if g.seldom() {
		replicas = append(replicas, g.replica(id(fmt.Sprint("d", 2+g.IntN(7))), generation))
	}
	return replicas
}

// replicaDisk is mostly the disk of a replica.
func (g *generator) replicaDisk(v *View, key block.VolumeID) string {
	if m := v.ReplicaRecords(key); len(m) > 0 && !g.seldom() {
		return m[g.IntN(len(m))].DiskId
	}
	return id(fmt.Sprint("d", 2+g.IntN(7)))
}

func (g *generator) incarnation() *metapb.Incarnation {
	return &metapb.Incarnation{Boot: id("b1"), Process: id("p1"), Instance: id(fmt.Sprint("i", 1+g.IntN(3)))}
}

func (g *generator) replica(disk string, generation uint64) *metapb.Replica {
	return &metapb.Replica{DiskId: disk, State: metapb.Replica_IN, AdmittedGeneration: generation,
		Incarnation: g.incarnation()}
}

func (g *generator) extentGroups(v *View, vol *metapb.Volume, generation uint64) *metapb.CommitExtentGroups {
	c := &metapb.CommitExtentGroups{}
	disks := v.Disks()
	for range g.IntN(4) {
		group := &metapb.ExtentGroup{Index: uint32(g.IntN(4))}
		for range vol.GetPolicy().GetReplicas() {
			if len(disks) > 0 {
				group.Disks = append(group.Disks, disks[g.IntN(len(disks))].Id)
			}
		}
		if old := v.ExtentGroup(volumeID(vol.GetId()), block.GroupIndex(group.Index)); old != nil && !g.seldom() {
			group.Disks = old.Disks
		}
		c.ExtentGroups = append(c.ExtentGroups, group)
		if g.seldom() && len(group.Disks) > 0 {
			c.Replicas = append(c.Replicas, g.replica(group.Disks[0], generation))
		}
		if levelOf(v) >= 5 && len(group.Disks) > 1 && g.IntN(3) == 0 {
			c.Replicas = append(c.Replicas, &metapb.Replica{DiskId: group.Disks[1], State: metapb.Replica_OUT})
		}
	}
	return c
}
