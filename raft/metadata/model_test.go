package metadata

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sort"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// TestAgainstModel applies random commands to the state machine and to a model
// that is written another way: plain maps, changed in place, no versions of
// anything. After every command both must say the same, and all invariants hold.
func TestAgainstModel(t *testing.T) {
	t.Parallel()
	rapid.Check(t, func(rt *rapid.T) {
		againstModel(rt, &generator{source: drawn{rt}}, rapid.IntRange(1, 80).Draw(rt, "commands"))
	})
}

// TestLongLogsAgainstModel reaches states that short logs rarely do: a volume with allocated data
// is cloned, and both stay in use.
func TestLongLogsAgainstModel(t *testing.T) {
	t.Parallel()
	for range 3 {
		seed := rand.Uint64()
		t.Run(fmt.Sprint(seed), func(t *testing.T) { againstModel(t, &generator{source: rand.New(rand.NewPCG(seed, 0))}, 300) })
	}
}

func againstModel(t failer, g *generator, commands int) {
	s := newChecked(t)
	m := &model{nodes: map[string]modelNode{}, disks: map[string]modelDisk{}, volumes: map[string]*modelVolume{}, dead: map[string]bool{},
		consumers: map[string]modelConsumer{}, corruption: map[string]modelCorruption{}, downSince: map[string]int64{}}
	for range commands {
		c := g.command(s.View())
		want := m.apply(c)
		r := s.apply(c)
		if r.Changed && c.Level >= 9 {
			m.enableChecksums()
		}
		if !errors.Is(r.Err, want) || want == nil && r.Err != nil {
			t.Fatalf("%v\nthe state machine says %v, the model %v", c, r.Err, want)
		}
		if got, want := describe(s.View()), m.describe(); got != want {
			t.Fatalf("after %v (%v)\nstate machine:\n%s\nmodel:\n%s", c, r.Err, got, want)
		}
	}
}

type drawn struct{ t *rapid.T }

func (d drawn) IntN(n int) int { return rapid.IntRange(0, n-1).Draw(d.t, "") }

type model struct {
	nodes      map[string]modelNode
	disks      map[string]modelDisk
	volumes    map[string]*modelVolume // by id
	dead       map[string]bool         // ids of deleted volumes
	consumers  map[string]modelConsumer
	paused     bool
	checksums  bool // the state has reached level 9
	corruption map[string]modelCorruption
	downSince  map[string]int64 // by node
}

type modelNode struct{ process, rack, directory string }

type modelConsumer struct {
	rack string
	most uint32
}

type modelDisk struct {
	node, instance string
	state          metapb.Disk_State
	capacity       int64
	drained, lost  bool
	reflink        bool
}

type modelVolume struct {
	name         string
	size, wanted int64
	replicas     uint32 // wanted, like durability
	durability   metapb.Policy_Durability
	unconfirmed  bool // write-through is not in effect yet
	move         modelMove
	ancestor     string
	version      uint64
	epoch        uint64
	generation   uint64
	primary      string // empty: none, or it was removed
	opened       bool
	records      map[string]modelReplica
	extentGroups map[uint32]string          // disks, joined
	attached     map[string]modelAttachment // by node
	format       metapb.Volume_Format
	oneRack      bool
	rack         string
	source       string
	pending      bool
	snapshot     bool
	encrypted    bool
	sums         modelIntegrity
	load         modelLoad
}

type modelAttachment struct {
	id                                    string
	readOnly, end, foreign, alone, device bool
	shared, sole                          bool
}

type modelReplica struct {
	in       bool
	admitted uint64
	instance string
	moved    uint64
}

func (m *model) apply(c *metapb.Command) error {
	switch k := c.Kind.(type) {
	case *metapb.Command_InitCluster:
		return nil
	case *metapb.Command_PutConsumer:
		m.consumers[k.PutConsumer.Consumer.Name] = modelConsumer{k.PutConsumer.Consumer.Rack, k.PutConsumer.Consumer.MaxVolumes}
		return nil
	case *metapb.Command_PlanMoves:
		return m.plan(k.PlanMoves.Moves[0])
	case *metapb.Command_RecordOutage:
		return m.recordOutage(k.RecordOutage)
	case *metapb.Command_SetPolicy:
		return m.setPolicy(k.SetPolicy, c.Level)
	case *metapb.Command_SetRebalance:
		m.paused = k.SetRebalance.GetPaused()
		return nil
	case *metapb.Command_UpdateLoad:
		return m.volumes[k.UpdateLoad.VolumeId].updateLoad(k.UpdateLoad)
	case *metapb.Command_SetFormat:
		return m.setFormat(k.SetFormat)
	case *metapb.Command_PutNode:
		return m.putNode(k.PutNode, c.Level)
	case *metapb.Command_RemoveNode:
		return m.removeNode(k.RemoveNode.Name, c.Level)
	case *metapb.Command_MarkDisks:
		return m.mark(k.MarkDisks, c.Time)
	case *metapb.Command_PutDisks:
		if _, ok := m.nodes[k.PutDisks.Node]; !ok {
			return block.ErrNotFound
		}
		return m.putDisks(k.PutDisks.Node, k.PutDisks.Disks, nil)
	case *metapb.Command_CreateVolume:
		return m.create(k.CreateVolume, c.Level)
	case *metapb.Command_ResizeVolume:
		return m.resize(k.ResizeVolume, c.Level)
	case *metapb.Command_DeleteVolume:
		v := m.volumes[k.DeleteVolume.Id]
		if v != nil {
			for _, a := range v.attached {
				if (!a.end || c.Level < 6) && !v.load.running() {
					return block.ErrInUse
				}
			}
			if len(m.clones(k.DeleteVolume.Id)) > 0 {
				return block.ErrInUse
			}
			if v.pending {
				m.volumes[v.source].version++
			}
			if c.Level >= 9 {
				m.keepFamily(k.DeleteVolume.Id)
			}
			delete(m.volumes, k.DeleteVolume.Id)
			m.dead[k.DeleteVolume.Id] = true
		}
		return nil
	case *metapb.Command_AttachVolume:
		return m.attach(k.AttachVolume, c.Level)
	case *metapb.Command_DetachVolume:
		m.detach(k.DetachVolume)
		return nil
	case *metapb.Command_GrantPrimary:
		return m.grant(k.GrantPrimary, c.Level)
	case *metapb.Command_DeclareLost:
		return m.declareLost(k.DeclareLost)
	case *metapb.Command_Fenced:
		return m.fenced(k.Fenced, c.Level)
	}
	return m.applyIntegrity(c)
}

func (m *model) mark(c *metapb.MarkDisks, now int64) error {
	for _, id := range c.Disks {
		d, ok := m.disks[id]
		if !ok {
			return block.ErrNotFound
		}
		switch c.Mark {
		case metapb.MarkDisks_DRAINED:
			d.drained = true
		case metapb.MarkDisks_KEPT:
			m.endDrain(id, now)
			d.drained = false
		case metapb.MarkDisks_LOST:
			d.lost = true
		default:
			return block.ErrInvalid
		}
		m.disks[id] = d
	}
	return nil
}

func (m *model) removeNode(name string, level uint32) error {
	for _, v := range m.volumes {
		for id := range v.records {
			if !v.pending && m.disks[id].node == name && (level < 7 || v.uses(id)) {
				return block.ErrInUse
			}
		}
	}
	delete(m.nodes, name)
	delete(m.downSince, name)
	for id, v := range m.volumes {
		if v.primary == name && len(v.records) == 0 {
			for _, made := range m.clones(id) {
				made.pending, made.format = false, v.format
				made.sums.complete = level >= 9 && !made.sums.off
				made.version++
			}
		}
	}
	for _, v := range m.volumes {
		if v.primary == name && len(v.records) == 0 {
			v.generation++
			v.version++
			v.primary, v.opened, v.size = "", false, v.wanted
			maps.DeleteFunc(v.attached, func(_ string, a modelAttachment) bool { return a.end })
		}
	}
	for id, d := range m.disks {
		if d.node == name {
			d.node, d.state = "", metapb.Disk_FAILED
			m.disks[id] = d
		}
	}
	return nil
}

func (m *model) putNode(c *metapb.PutNode, level uint32) error {
	directory := c.Node.Directory
	if old := m.nodes[c.Node.Name].directory; old != "" && directory != old {
		if level >= 4 {
			return block.ErrInUse
		}
		directory = old
	}
	if err := m.putDisks(c.Node.Name, c.Disks, c.MovedDisks); err != nil {
		return err
	}
	m.nodes[c.Node.Name] = modelNode{c.Node.Process, c.Node.Rack, directory}
	for id, d := range m.disks {
		if d.node == c.Node.Name && !slices.ContainsFunc(c.Disks, func(l *metapb.Disk) bool { return l.Id == id }) {
			d.node, d.state = "", metapb.Disk_FAILED
			m.disks[id] = d
		}
	}
	return nil
}

func (m *model) putDisks(node string, disks []*metapb.Disk, moved []string) error {
	for _, d := range disks {
		if old, ok := m.disks[d.Id]; ok && old.node != node && old.node != "" && !slices.Contains(moved, d.Id) {
			return block.ErrInUse
		}
	}
	for _, d := range disks {
		old := m.disks[d.Id]
		m.disks[d.Id] = modelDisk{node, d.Incarnation.Instance, d.State, d.Capacity, old.drained, old.lost && d.State == metapb.Disk_FAILED, d.Reflink}
	}
	return nil
}

func (m *model) create(c *metapb.CreateVolume, level uint32) error {
	oneRack := c.Policy.Access == metapb.Policy_SAME_RACK
	for _, v := range m.volumes {
		if v.name == c.Name {
			if v.load.origin == c.Load.GetOrigin() && (v.wanted == c.Size || c.Source != "" && c.Size == 0) && v.source == c.Source && v.snapshot == c.Snapshot && v.sums.off != c.Policy.WantsChecksums() && v.replicas == c.Policy.Replicas && v.durability == c.Policy.Durability && v.oneRack == oneRack && (!oneRack || c.Rack == "" || c.Rack == v.rack) {
				return nil
			}
			return block.ErrExists
		}
	}
	if m.volumes[c.Id] != nil || m.dead[c.Id] {
		return block.ErrExists
	}
	size, source := c.Size, m.volumes[c.Source]
	if c.Source != "" {
		if err := m.checkClonable(source, c, level); err != nil {
			return err
		}
		size = cmp.Or(size, source.wanted)
	}
	v := &modelVolume{name: c.Name, size: size, wanted: size, source: c.Source, snapshot: c.Snapshot, pending: c.Source != "", replicas: c.Policy.Replicas, version: 1, epoch: 1,
		records: map[string]modelReplica{}, extentGroups: map[uint32]string{}, attached: map[string]modelAttachment{},
		format: metapb.Volume_NONE, oneRack: oneRack, rack: c.Rack, durability: c.Policy.Durability, ancestor: c.Source, encrypted: c.Policy.GetEncrypted()}
	if level >= 9 {
		v.ancestor = m.family(c.Source)
	}
	if err := m.provision(v, level); err != nil && !v.snapshot { // a snapshot takes what its source has
		return err
	}
	v.load.origin = c.Load.GetOrigin()
	v.sums.off = !c.Policy.WantsChecksums()
	v.sums.complete = level >= 9 && !v.sums.off && (source == nil || source.sums.complete)
	m.volumes[c.Id] = v
	if source != nil && source.primary == "" {
		v.pending, v.format = false, source.format
		v.sums.complete = level >= 9 && !v.sums.off
		v.version++
	} else if source != nil {
		source.version++
	}
	return nil
}

func (m *model) provision(v *modelVolume, level uint32) error {
	var usable, online int
	racks := []string{""}
	switch {
	case v.pin() != "":
		racks = []string{v.pin()}
	case v.oneRack:
		racks = []string{"r1", "r2"}
	}
	for _, rack := range racks {
		u, o := m.count(rack)
		usable, online = max(usable, u), max(online, o)
	}
	switch {
	case usable < int(v.replicas) && v.pin() == "":
		return block.ErrPrecondition
	case usable < int(v.replicas) || level < 13 && online < int(v.replicas) || !v.snapshot && !m.fits(m.capacityByNode(), v, v.wanted):
		return block.ErrNoSpace
	}
	return nil
}

func (m *model) checkClonable(source *modelVolume, c *metapb.CreateVolume, level uint32) error {
	switch {
	case source == nil:
		return block.ErrNotFound
	case source.pending:
		return block.ErrUnavailable
	case source.load.running():
		return block.ErrPrecondition
	case c.Size != 0 && (c.Size < source.wanted || c.Snapshot && c.Size > source.wanted),
		(c.Snapshot || !c.Converge) && (c.Policy.Replicas != source.replicas || (c.Policy.Access == metapb.Policy_SAME_RACK) != source.oneRack || c.Rack != source.rack):
		return block.ErrInvalid
	}
	works := func(d string) bool { return source.records[d].in && m.disks[d].state != metapb.Disk_FAILED }
	skipFailed := level >= 9
	for _, disks := range source.extentGroups {
		skipFailed = skipFailed && slices.ContainsFunc(strings.Fields(disks), works)
	}
	for d, replica := range source.records {
		if replica.in && source.uses(d) && !m.disks[d].reflink && (works(d) && level < 11 || !works(d) && !skipFailed) {
			return block.ErrPrecondition
		}
	}
	return nil
}

// clones returns a volume's pending clones.
func (m *model) clones(source string) (all []*modelVolume) {
	for _, v := range m.volumes {
		if v.pending && v.source == source {
			all = append(all, v)
		}
	}
	return all
}

func (m *model) takeClone(v *modelVolume, source string, c *metapb.TakeClone, level uint32) error {
	made := m.volumes[c.VolumeId]
	if made == nil || !made.pending || made.source != source || c.Generation <= made.generation {
		return block.ErrPrecondition
	}
	replicas := map[string]modelReplica{}
	for d := range made.records {
		replicas[d] = modelReplica{admitted: c.Generation, moved: c.Generation}
	}
	for d, replica := range v.records {
		switch _, before := made.records[d]; {
		case !v.uses(d):
		case replica.in:
			replicas[d] = modelReplica{true, c.Generation, replica.instance, 0}
		case !before:
			replicas[d] = modelReplica{admitted: c.Generation}
		}
	}
	made.records, made.extentGroups, made.format = replicas, maps.Clone(v.extentGroups), v.format
	made.sums.complete = level >= 9 && made.sums.complete && v.sums.complete
	made.move = v.move.only(func(uint32) bool {
		return made.replicas == v.replicas && made.oneRack == v.oneRack && made.rack == v.rack
	})
	made.generation, made.primary, made.version = c.Generation, v.primary, max(made.version, c.Generation)+1
	return nil
}

func (m *model) finishClone(source, id string) error {
	made := m.volumes[id]
	switch {
	case made == nil && m.dead[id]:
		return nil
	case made == nil || made.source != source:
		return block.ErrPrecondition
	case !made.pending:
		return nil
	case made.primary == "":
		return block.ErrPrecondition
	}
	for d, replica := range made.records {
		if disk := m.disks[d]; replica.in && (disk.node == "" || (disk.drained || disk.lost) && !m.volumes[source].uses(d)) {
			return block.ErrPrecondition
		}
	}
	made.pending = false
	made.version++
	return nil
}

// pin is the rack that a volume must lie in.
func (v *modelVolume) pin() string {
	if v.oneRack {
		return v.rack
	}
	return ""
}

// count counts the nodes of a rack that have a disk, and one that is not full.
func (m *model) count(rack string) (usable, online int) {
	for name, node := range m.nodes {
		if rack != "" && node.rack != rack {
			continue
		}
		has, open := false, false
		for _, d := range m.disks {
			has = has || d.node == name && d.state != metapb.Disk_FAILED && !d.drained
			open = open || d.node == name && d.state == metapb.Disk_ONLINE && !d.drained
		}
		if has {
			usable++
		}
		if open {
			online++
		}
	}
	return usable, online
}

func (m *model) capacityByNode() map[string]int64 {
	capacity := map[string]int64{}
	for _, d := range m.disks {
		if d.node != "" && d.state != metapb.Disk_FAILED && !d.drained {
			capacity[d.node] += d.capacity
		}
	}
	return capacity
}

// mayGrow is fits, but from level 11 on, one missing node counts as much as the largest other one.
func (m *model) mayGrow(v *modelVolume, bytes int64, level uint32) bool {
	capacity, largest, missing := m.capacityByNode(), "", int(v.replicas)
	for _, n := range slices.Sorted(maps.Keys(capacity)) {
		if v.pin() == "" || m.nodes[n].rack == v.pin() {
			if missing--; capacity[n] >= capacity[largest] {
				largest = n
			}
		}
	}
	if level >= 11 && missing == 1 && largest != "" {
		m.nodes["stand-in"], capacity["stand-in"] = m.nodes[largest], capacity[largest]
		defer delete(m.nodes, "stand-in")
	}
	return m.fits(capacity, v, bytes)
}

// fits checks every set of nodes: the data that must be placed on it may not exceed its capacity.
func (m *model) fits(capacity map[string]int64, extra *modelVolume, bytes int64) bool {
	names := slices.Sorted(maps.Keys(capacity))
	all := m.left(capacity, map[string]bool{})
	for set := range 1 << len(names) {
		absent := map[string]bool{}
		out := map[string]int64{}
		for i, n := range names {
			if set>>i&1 == 0 {
				absent[n] = true
				out[m.nodes[n].rack]++
				out[""]++
			}
		}
		// Only the volume that grows is checked: others may be over after a disk failed.
		needs := bytes * max(int64(extra.replicas)-out[extra.pin()], 0)
		if needs == 0 {
			continue
		}
		left := m.left(capacity, absent)
		free, part := needs, needs // beside all other volumes, and beside those a rack is expected to carry
		for _, v := range m.volumes {
			if v.pin() == "" && !v.snapshot {
				free += v.wanted * max(int64(v.replicas)-out[""], 0)
			}
		}
		if rack := extra.pin(); rack != "" {
			for replicas := range int64(4) {
				var wanted int64
				for _, v := range m.volumes {
					if v.pin() == "" && !v.snapshot && int64(v.replicas) == replicas {
						wanted += v.wanted
					}
				}
				if sum := all["r1"] + all["r2"]; sum > 0 {
					part += (wanted*all[rack] + sum - 1) / sum * max(replicas-out[rack], 0)
				}
			}
			if part > left[rack] {
				return false
			}
		}
		if free > left["r1"]+left["r2"] {
			return false
		}
	}
	return true
}

// left is what each rack can take beside the volumes that must lie in it, without some nodes.
func (m *model) left(capacity map[string]int64, absent map[string]bool) map[string]int64 {
	left, out := map[string]int64{}, map[string]int64{}
	for n, bytes := range capacity {
		if absent[n] {
			out[m.nodes[n].rack]++
		} else {
			left[m.nodes[n].rack] += bytes
		}
	}
	for _, v := range m.volumes {
		if rack := v.pin(); rack != "" && !v.snapshot {
			left[rack] -= v.wanted * max(int64(v.replicas)-out[rack], 0)
		}
	}
	for rack := range left {
		left[rack] = max(left[rack], 0)
	}
	return left
}

func (m *model) resize(c *metapb.ResizeVolume, level uint32) error {
	v := m.volumes[c.Id]
	switch {
	case v == nil:
		return block.ErrNotFound
	case v.pending:
		return block.ErrUnavailable
	case v.load.running():
		return block.ErrPrecondition
	case c.Size < v.wanted:
		return block.ErrInvalid
	case c.Size == v.wanted:
		return nil
	case v.snapshot:
		return block.ErrReadOnly
	case len(m.clones(c.Id)) > 0:
		return block.ErrUnavailable
	case !m.mayGrow(v, c.Size-v.wanted, level):
		return block.ErrNoSpace
	}
	v.wanted = c.Size
	v.version++
	if v.primary == "" {
		v.size = c.Size
	}
	return nil
}

func (m *model) attach(c *metapb.AttachVolume, level uint32) error {
	v, a := m.volumes[c.Attachment.VolumeId], c.Attachment
	if a.Shared && a.Alone || a.SoleWriter && (!a.Shared || a.ReadOnly) {
		return block.ErrInvalid
	}
	if v == nil {
		return block.ErrNotFound
	}
	if v.pending {
		return block.ErrUnavailable
	}
	if v.load.running() && a.Node != v.load.loader {
		return block.ErrPrecondition
	}
	if v.snapshot && !a.ReadOnly {
		return block.ErrReadOnly
	}
	foreign := a.Foreign || a.Shared && !a.ReadOnly && !v.encrypted
	if has, ok := v.attached[a.Node]; ok {
		switch {
		case has.end:
			return block.ErrInUse
		case has.readOnly != a.ReadOnly, has.shared != a.Shared, has.sole != a.SoleWriter:
			return block.ErrExists
		case (has.foreign || !a.Foreign) && (has.alone || !a.Alone) && (has.device || !a.Device):
			return nil
		case a.Alone && len(v.attached) > 1:
			return block.ErrInUse
		case c.Version != 0 && c.Version != v.version:
			return block.ErrStale
		}
		has.foreign, has.alone, has.device = has.foreign || a.Foreign, has.alone || a.Alone, has.device || a.Device
		v.attach(a.Node, has)
		return nil
	}
	next := modelAttachment{id: a.Id, readOnly: a.ReadOnly, foreign: foreign, alone: a.Alone, device: a.Device, shared: a.Shared, sole: a.SoleWriter}
	if len(v.attached) > 0 && (level < 2 || !v.admits(next)) {
		return block.ErrInUse
	}
	load, most := 0, 250
	for _, w := range m.volumes {
		if _, ok := w.attached[a.Node]; ok {
			load++
		}
	}
	if n := m.consumers[a.Node].most; n > 0 {
		most = int(n)
	}
	switch {
	case level >= 2 && load >= most:
		return block.ErrNoSpace
	case c.Version != 0 && c.Version != v.version:
		return block.ErrStale
	}
	v.attach(a.Node, next)
	return nil
}

func (v *modelVolume) attach(node string, a modelAttachment) {
	v.attached[node] = a
	v.version++
	if a.foreign && !a.readOnly && v.format == metapb.Volume_STARTED {
		v.format = metapb.Volume_DONE
	}
}

func (v *modelVolume) attachment(id string) (node string, a modelAttachment) {
	for node, a := range v.attached {
		if a.id == id {
			return node, a
		}
	}
	return "", modelAttachment{}
}

func (m *model) detach(c *metapb.DetachVolume) {
	v := m.volumes[c.VolumeId]
	if v == nil {
		return
	}
	node, a := v.attachment(c.AttachmentId)
	if node == "" || a.end {
		return
	}
	v.version++
	if v.primary == "" {
		delete(v.attached, node)
	} else {
		a.end = true
		v.attached[node] = a
	}
}

func (m *model) setFormat(c *metapb.SetFormat) error {
	v := m.volumes[c.VolumeId]
	if v == nil {
		return block.ErrNotFound
	}
	node, a := v.attachment(c.AttachmentId)
	switch {
	case v.load.running():
		return block.ErrPrecondition
	case node == "":
		return block.ErrNotFound
	case a.end:
		return block.ErrPrecondition
	case a.readOnly:
		return block.ErrReadOnly
	case c.Format != metapb.Volume_STARTED && c.Format != metapb.Volume_DONE:
		return block.ErrInvalid
	case c.Format == v.format:
		return nil
	case c.Format == metapb.Volume_STARTED && (v.format == metapb.Volume_DONE || a.foreign || len(v.extentGroups) > 0):
		return block.ErrPrecondition
	}
	v.format = c.Format
	v.version++
	return nil
}

func (m *model) grant(c *metapb.GrantPrimary, level uint32) error {
	v := m.volumes[c.VolumeId]
	node, known := m.nodes[c.Node]
	switch {
	case v != nil && v.pending:
		return block.ErrUnavailable
	case v == nil || !known:
		return block.ErrNotFound
	case node.process != c.Process:
		return block.ErrStale
	}
	v.generation++
	v.version++
	v.opened, v.primary = false, c.Node
	if level >= 9 && len(v.extentGroups) > 0 {
		maps.DeleteFunc(v.records, func(d string, replica modelReplica) bool { return replica.moved == 0 && !v.uses(d) })
	}
	return nil
}

func (m *model) declareLost(c *metapb.DeclareLost) error {
	v := m.volumes[c.VolumeId]
	switch {
	case v == nil:
		return block.ErrNotFound
	case v.pending:
		return block.ErrUnavailable
	case c.Version != v.version:
		return block.ErrStale
	}
	for _, d := range c.Disks {
		if replica, ok := v.records[d]; !ok {
			return block.ErrInvalid
		} else if replica.admitted == 0 || !replica.in && replica.instance == "" || m.disks[d].node == "" {
			return block.ErrPrecondition
		}
	}
	for _, group := range v.extentGroups {
		chosen := slices.DeleteFunc(strings.Fields(group), func(d string) bool { return !slices.Contains(c.Disks, d) })
		if len(chosen) == 0 || len(chosen) > 1 && slices.ContainsFunc(chosen, func(d string) bool { return !v.records[d].in }) {
			return block.ErrPrecondition
		}
	}
	for d, replica := range v.records {
		replica.in = slices.Contains(c.Disks, d)
		v.records[d] = replica
	}
	v.generation++
	v.version++
	v.epoch++
	v.opened, v.primary = false, m.disks[c.Disks[0]].node
	return nil
}

func (m *model) fenced(c *metapb.FencedCommand, level uint32) error {
	v := m.volumes[c.Fence.VolumeId]
	switch {
	case v == nil:
		return block.ErrNotFound
	case c.Fence.Generation == v.generation && v.pending && c.Fence.Version == v.version && v.primary != "":
		return block.ErrUnavailable
	case v.primary == "" || c.Fence.Generation != v.generation || c.Fence.Version != v.version:
		return block.ErrStale
	case c.GetTakeover() == nil && !v.opened:
		return block.ErrPrecondition
	}
	var err error
	switch k := c.Kind.(type) {
	case *metapb.FencedCommand_TakeClone:
		err = m.takeClone(v, c.Fence.VolumeId, k.TakeClone, level)
	case *metapb.FencedCommand_FinishClone:
		err = m.finishClone(c.Fence.VolumeId, k.FinishClone.VolumeId)
	case *metapb.FencedCommand_Takeover:
		err = m.takeover(v, k.Takeover)
	case *metapb.FencedCommand_CommitExtentGroups:
		err = m.commit(v, k.CommitExtentGroups, level)
	case *metapb.FencedCommand_MarkOut:
		err = v.markOut(k.MarkOut)
	case *metapb.FencedCommand_MarkIn:
		err = v.markIn(k.MarkIn.Replica)
	case *metapb.FencedCommand_MoveExtentGroup:
		err = m.move(v, k.MoveExtentGroup, level)
	case *metapb.FencedCommand_DropReplica:
		err = m.dropReplica(v, k.DropReplica)
	case *metapb.FencedCommand_ConfirmWriteThrough:
		err = v.confirmWriteThrough()
	case *metapb.FencedCommand_ConfirmSize:
		if k.ConfirmSize.Size < v.size || k.ConfirmSize.Size > v.wanted {
			return block.ErrInvalid
		}
		v.size = k.ConfirmSize.Size
	case *metapb.FencedCommand_ConfirmDetach:
		if node, a := v.attachment(k.ConfirmDetach.AttachmentId); node != "" {
			if !a.end {
				return block.ErrPrecondition
			}
			delete(v.attached, node)
		}
	}
	if err == nil {
		v.move = v.unfinished(v.move)
		v.version++
	}
	return err
}

func (m *model) takeover(v *modelVolume, c *metapb.Takeover) error {
	next := map[string]modelReplica{}
	for _, mem := range c.Replicas {
		if _, ok := m.disks[mem.DiskId]; !ok {
			return block.ErrNotFound
		}
		old, known := v.records[mem.DiskId]
		now, in := mem.AdmittedGeneration == v.generation, mem.State == metapb.Replica_IN
		switch {
		case in && now && known && !old.in && v.uses(mem.DiskId):
			return block.ErrPrecondition
		case in && now:
			next[mem.DiskId] = modelReplica{true, v.generation, mem.Incarnation.Instance, old.moved}
		case !known, in && (!old.in || mem.AdmittedGeneration != old.admitted):
			return block.ErrInvalid
		default:
			next[mem.DiskId] = modelReplica{in, old.admitted, old.instance, old.moved}
		}
	}
	if len(next) != len(c.Replicas) { // one twice
		return block.ErrInvalid
	}
	for id := range v.records {
		if _, ok := next[id]; !ok {
			return block.ErrInvalid
		}
	}
	for _, disks := range v.extentGroups {
		if !slices.ContainsFunc(strings.Fields(disks), func(d string) bool { return next[d].in }) {
			return block.ErrPrecondition
		}
	}
	v.records, v.opened = next, true
	if c.RaiseCacheEpoch {
		v.epoch++
	}
	return nil
}

func (v *modelVolume) markOut(c *metapb.MarkOut) error {
	leaver, ok := v.records[c.DiskId]
	if !ok {
		return block.ErrInvalid
	}
	if !leaver.in {
		return nil
	}
	for _, group := range v.extentGroups {
		var others uint32
		for d := range strings.FieldsSeq(group) {
			if d != c.DiskId && v.records[d].in {
				others++
			}
		}
		if strings.Contains(group, c.DiskId) && (others == 0 || others < c.Least || c.Full && others < 2) {
			return block.ErrPrecondition
		}
	}
	leaver.in = false
	v.records[c.DiskId] = leaver
	return nil
}

func (v *modelVolume) markIn(c *metapb.Replica) error {
	old, ok := v.records[c.DiskId]
	switch {
	case !ok || c.State != metapb.Replica_IN || c.AdmittedGeneration != v.generation:
		return block.ErrInvalid
	case old.in && old.instance != c.Incarnation.Instance:
		return block.ErrPrecondition
	}
	v.records[c.DiskId] = modelReplica{true, v.generation, c.Incarnation.Instance, 0}
	return nil
}

// uses reports whether any extent group is on a disk.
func (v *modelVolume) uses(disk string) bool {
	return slices.ContainsFunc(slices.Collect(maps.Values(v.extentGroups)), func(d string) bool { return strings.Contains(d, disk) })
}

func (m *model) move(v *modelVolume, c *metapb.MoveExtentGroup, level uint32) error {
	was := strings.Fields(v.extentGroups[c.ExtentGroup.Index])
	switch {
	case len(was) == 0:
		return block.ErrPrecondition
	case len(c.ExtentGroup.Disks) < len(was) || !v.allowsWidth(len(c.ExtentGroup.Disks), level):
		return block.ErrInvalid
	case slices.Equal(was, c.ExtentGroup.Disks):
		return nil
	}
	was = append(was, "") // the position of an added replica
	var from, to string
	for i, d := range c.ExtentGroup.Disks {
		switch {
		case d == was[i]:
		case to != "":
			return block.ErrInvalid
		default:
			from, to = was[i], d
		}
	}
	node := m.disks[to].node
	if node == "" {
		return block.ErrPrecondition
	}
	for _, d := range was {
		if d != from && m.disks[d].node == node {
			return block.ErrInvalid
		}
	}
	replica, known := v.records[to]
	for _, sealed := range c.Replicas {
		if sealed.DiskId == to && !v.uses(to) {
			replica, known = modelReplica{true, v.generation, sealed.Incarnation.Instance, replica.moved}, true
			break
		}
	}
	if !known || !replica.in || replica.admitted != v.generation {
		return block.ErrPrecondition
	}
	v.records[to] = replica
	if left, ok := v.records[from]; ok {
		left.moved = v.generation
		v.records[from] = left
	}
	v.extentGroups[c.ExtentGroup.Index] = strings.Join(c.ExtentGroup.Disks, " ")
	return nil
}

func (m *model) commit(v *modelVolume, c *metapb.CommitExtentGroups, level uint32) error {
	groups, replicas := maps.Clone(v.extentGroups), maps.Clone(v.records)
	named := map[string]modelReplica{}
	for _, mem := range c.Replicas {
		if named[mem.DiskId] = (modelReplica{}); mem.State == metapb.Replica_IN {
			named[mem.DiskId] = modelReplica{true, v.generation, mem.Incarnation.Instance, 0}
		}
	}
	for _, r := range c.ExtentGroups {
		last := (v.wanted - 1) / (16 * generatedExtent)
		nodes := map[string]bool{}
		for _, d := range r.Disks {
			nodes[m.disks[d].node] = true
		}
		disks := strings.Join(r.Disks, " ")
		switch {
		case int64(r.Index) > last || !v.allowsWidth(len(r.Disks), level):
			return block.ErrInvalid
		case nodes[""]:
			// Either error is right; which comes first is not worth a rule.
			if len(nodes) < len(r.Disks) {
				return m.firstFault(r)
			}
			return block.ErrPrecondition
		case len(nodes) < len(r.Disks):
			return block.ErrInvalid
		case groups[r.Index] == disks:
			continue
		case groups[r.Index] != "":
			return block.ErrStale
		}
		took := 0
		for _, d := range r.Disks {
			if _, known := replicas[d]; !known {
				var ok bool
				if replicas[d], ok = named[d]; !ok {
					replicas[d] = modelReplica{true, v.generation, m.disks[d].instance, 0}
				}
			}
			switch {
			case replicas[d].in && replicas[d].admitted == v.generation:
				took++
			case replicas[d].in || level < 5:
				return block.ErrPrecondition
			}
		}
		if took == 0 {
			return block.ErrPrecondition
		}
		groups[r.Index] = disks
	}
	v.extentGroups, v.records = groups, replicas
	return nil
}

// firstFault handles an extent group that has both a disk of no node and two disks on one node.
func (m *model) firstFault(r *metapb.ExtentGroup) error {
	seen := map[string]bool{}
	for _, d := range r.Disks {
		node := m.disks[d].node
		if node == "" {
			return block.ErrPrecondition
		}
		if seen[node] {
			return block.ErrInvalid
		}
		seen[node] = true
	}
	return nil
}

func (m *model) describe() string {
	var lines []string
	for id, v := range m.volumes {
		parts := []string{m.describePlan(id), m.describeIntegrity(id), fmt.Sprint("load ", v.load)}
		for d, mem := range v.records {
			there := !v.pending && mem.moved > 0 && m.disks[d].state != metapb.Disk_FAILED && !m.disks[d].lost
			leaves := !v.pending && (m.disks[d].drained || m.disks[d].lost) && v.uses(d)
			parts = append(parts, fmt.Sprintf("member %s %t %d %s %d %t %t", d, mem.in, mem.admitted, mem.instance, mem.moved, there, leaves))
		}
		for i, disks := range v.extentGroups {
			parts = append(parts, fmt.Sprintf("run %d %s", i, disks))
		}
		for node, a := range v.attached {
			parts = append(parts, fmt.Sprintf("attached %q %q %t %t %t %t %t %t %t", a.id, node, a.readOnly, a.end, a.foreign, a.alone, a.device, a.shared, a.sole))
		}
		sort.Strings(parts)
		lines = append(lines, fmt.Sprintf("%s %s %d %d %d v%d e%d g%d %t %s %q %q %t %t\n  %s", id, v.name, v.size, v.wanted, v.replicas, v.version, v.epoch,
			v.generation, v.opened, v.format, v.rack, v.source, v.pending, v.snapshot, strings.Join(parts, "\n  ")))
	}
	for name, c := range m.consumers {
		lines = append(lines, fmt.Sprintf("consumer %s %s %d", name, c.rack, c.most))
	}
	for name, since := range m.downSince {
		lines = append(lines, fmt.Sprint("down ", name, " ", since))
	}
	for id := range m.dead {
		lines = append(lines, "dead "+id)
	}
	for id, d := range m.disks {
		lines = append(lines, fmt.Sprintf("disk %s %s %s %t %t %v", id, d.node, d.state, d.drained, d.lost, m.corruption[id].incidents))
	}
	sort.Strings(lines)
	return named(strings.Join(lines, "\n"))
}

func describe(view *View) string {
	var lines []string
	for _, v := range view.Volumes(Position{}, 0) {
		id := volumeID(v.Id)
		parts := []string{describePlan(view, id), describeIntegrity(view, id), fmt.Sprint("load ", modelLoadOf(v.Load))}
		m := view.Map(id)
		for _, mem := range m.Replicas {
			parts = append(parts, fmt.Sprintf("member %s %t %d %s %d %t %t", mem.DiskId, mem.State == metapb.Replica_IN, mem.AdmittedGeneration, mem.Incarnation.GetInstance(),
				mem.MovedGeneration, mem.Leftover, mem.Leaving))
		}
		for _, r := range m.ExtentGroups {
			parts = append(parts, fmt.Sprintf("run %d %s", r.Index, strings.Join(r.Disks, " ")))
		}
		for _, a := range m.Attachments {
			parts = append(parts, fmt.Sprintf("attached %q %q %t %t %t %t %t %t %t", a.Id, a.Node, a.ReadOnly, a.Revoking, a.Foreign, a.Alone, a.Device, a.Shared, a.SoleWriter))
		}
		sort.Strings(parts)
		lines = append(lines, fmt.Sprintf("%s %s %d %d %d v%d e%d g%d %t %s %q %q %t %t\n  %s", v.Id, v.Name, v.Size, v.WantedSize, v.Wanted().Replicas, v.Version,
			v.CacheEpoch, m.Grant.GetGeneration(), m.Grant.GetOpened(), v.Format, v.Rack, v.GetSource().GetVolumeId(), v.GetSource().GetPending(), v.Snapshot, strings.Join(parts, "\n  ")))
	}
	for _, c := range view.Consumers() {
		lines = append(lines, fmt.Sprintf("consumer %s %s %d", c.Name, c.Rack, c.MaxVolumes))
	}
	for name, o := range entries(view.outages) {
		lines = append(lines, fmt.Sprint("down ", name, " ", o.Since))
	}
	for id := range entries(view.tombstones) {
		lines = append(lines, "dead "+id.String())
	}
	for _, d := range view.Disks() {
		lines = append(lines, fmt.Sprintf("disk %s %s %s %t %t %v", d.Id, d.Node, d.State, d.Drained, d.Lost, d.Corruption.GetIncidents()))
	}
	sort.Strings(lines)
	return named(strings.Join(lines, "\n"))
}
