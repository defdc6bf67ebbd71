package planner

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"iter"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/space"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	mib       = 1 << 20
	groupSize = 64 * mib
)

// layouts is a State that tests can set freely. A volume's id is its position.
type layouts struct {
	all      []metadata.Layout
	attached map[block.VolumeID][]*metapb.Attachment
	extent   int64
	index    uint64
	paused   bool
}

func volumeID(n int) (id block.VolumeID) {
	binary.BigEndian.PutUint32(id.UUID[12:], uint32(n+1))
	return id
}

func position(id block.VolumeID) int { return int(binary.BigEndian.Uint32(id.UUID[12:])) - 1 }

func (s *layouts) Index() uint64                                      { return s.index }
func (s *layouts) Geometry() block.Geometry                           { return block.Geometry{ExtentSize: s.extent} }
func (s *layouts) VolumeCount() int                                   { return len(s.all) }
func (s *layouts) Layouts() iter.Seq[metadata.Layout]                 { return slices.Values(s.all) }
func (s *layouts) RackOf(id block.VolumeID) string                    { return s.Volume(id).Rack }
func (s *layouts) Attachments(id block.VolumeID) []*metapb.Attachment { return s.attached[id] }

func (s *layouts) Volume(id block.VolumeID) *metapb.Volume {
	if at := position(id); at >= 0 && at < len(s.all) {
		return s.all[at].Volume
	}
	return nil
}

func (s *layouts) Rebalance() *metapb.RebalanceSettings {
	return &metapb.RebalanceSettings{Paused: s.paused}
}

// world models a cluster that carries out plans. A disk is named like "a1" or "a1x": the letter of
// its rack, the digit of its node, and any suffix. Sizes are in MiB.
type world struct {
	t        *testing.T
	nodes    map[string]*metapb.Node
	disks    map[string]*metapb.Disk
	foreign  map[string]int64 // space that other files take
	reserved map[string]int64
	firm     map[string]int64
	spare    map[string]int64 // reclaimable, and not a last replica
	freeing  string           // a disk
	losses   map[string]space.Kind
	volumes  []*testVolume
	paused   bool

	waiting []Waiting
	stalled []query.Replica
	now     time.Duration
	history History
	reports []report                                                                // one for each second
	lag     map[string]int                                                          // seconds by which each disk's reports are late
	detail  func(used int64, detail *metapb.ImageUsage) (int64, *metapb.ImageUsage) // edits reports

	last Result
}

type testVolume struct {
	*metapb.Volume
	id, family block.VolumeID
	groups     []testGroup
	out        map[string]bool
	former     []*metapb.Replica // without data
	move       *metapb.Move

	attachments []*metapb.Attachment
}

type testGroup struct {
	disks  []string
	chunks []*int64 // sizes in bytes; relatives share the pointers
}

type report struct {
	used    map[string]int64
	images  map[[2]string]int64
	details map[[2]string]*metapb.ImageUsage
}

// newWorld returns disks of 1000 MiB under a leader that has been in office for a while.
func newWorld(t *testing.T, disks string) *world {
	w := &world{
		t: t, nodes: map[string]*metapb.Node{}, disks: map[string]*metapb.Disk{}, foreign: map[string]int64{},
		lag: map[string]int{}, now: time.Minute, history: History{valid: true},
	}
	for id := range strings.FieldsSeq(disks) {
		w.addDisk(id, 1000)
	}
	return w
}

func (w *world) addDisk(id string, capacity int64) {
	w.nodes[id[:2]] = &metapb.Node{Name: id[:2], Rack: id[:1], Up: true}
	w.disks[id] = &metapb.Disk{Id: id, Node: id[:2], Capacity: capacity * mib, State: metapb.Disk_ONLINE, Reflink: true}
}

// volume adds a volume with groups of the given sizes.
func (w *world) volume(name, disks string, sizes ...int64) *testVolume {
	id := volumeID(len(w.volumes))
	policy := &metapb.Policy{Replicas: uint32(len(strings.Fields(disks))), Spread: metapb.Policy_RACK}
	v := &testVolume{Volume: &metapb.Volume{Id: name, Name: name, Policy: policy}, id: id, family: id, out: map[string]bool{}}
	w.volumes = append(w.volumes, v)
	return v.extend(disks, sizes...)
}

func (v *testVolume) extend(disks string, sizes ...int64) *testVolume {
	for _, size := range sizes {
		v.groups = append(v.groups, testGroup{strings.Fields(disks), []*int64{new(size * mib)}})
		v.WantedSize += groupSize
	}
	return v
}

func times(n int, size int64) []int64 { return slices.Repeat([]int64{size}, n) }

func (w *world) clone(name string, source *testVolume) *testVolume {
	v := w.volume(name, "")
	v.family, v.Policy, v.Rack, v.WantedSize, v.out = source.family, proto.CloneOf(source.Policy), source.Rack, source.WantedSize, maps.Clone(source.out)
	for _, g := range source.groups {
		v.groups = append(v.groups, testGroup{slices.Clone(g.disks), slices.Clone(g.chunks)})
	}
	return v
}

// overwrite ends the sharing of a group.
func (v *testVolume) overwrite(group int) {
	for i, c := range v.groups[group].chunks {
		v.groups[group].chunks[i] = new(*c)
	}
}

func (w *world) lose(id string) {
	w.disks[id].Lost, w.nodes[id[:2]].Up = true, false
	for _, v := range w.volumes {
		v.out[id] = slices.ContainsFunc(v.groups, func(g testGroup) bool { return slices.Contains(g.disks, id) })
	}
}

// fillTo brings disks to a usage with other files.
func (w *world) fillTo(used int64, disks string) {
	for id := range strings.FieldsSeq(disks) {
		w.foreign[id] += used - w.measure().used[id]/mib
	}
}

func (w *world) wait(v *testVolume, disk string, groups ...uint32) {
	w.waiting = append(w.waiting, Waiting{v.id, disk, groups, w.now})
}

func (w *world) eachChunk(visit func(v *testVolume, group uint32, disk string, chunk *int64)) {
	for _, v := range w.volumes {
		for group, g := range v.groups {
			for _, d := range g.disks {
				for _, c := range g.chunks {
					visit(v, uint32(group), d, c)
				}
			}
		}
	}
}

func (w *world) measure() report {
	type stored struct {
		disk  string
		chunk *int64
	}
	r := report{map[string]int64{}, map[[2]string]int64{}, map[[2]string]*metapb.ImageUsage{}}
	owners := map[stored]int64{}
	w.eachChunk(func(_ *testVolume, _ uint32, d string, c *int64) {
		if !w.disks[d].Reflink {
			owners[stored{d, c}] = 0
		}
		if owners[stored{d, c}]++; owners[stored{d, c}] == 1 {
			r.used[d] += *c
		}
	})
	w.eachChunk(func(v *testVolume, group uint32, d string, c *int64) {
		key, charged := [2]string{v.Id, d}, *c/owners[stored{d, c}]
		u := cmp.Or(r.details[key], &metapb.ImageUsage{})
		if n := len(u.ExtentGroups); n == 0 || u.ExtentGroups[n-1] != group {
			u.ExtentGroups, u.GroupCharged = append(u.ExtentGroups, group), append(u.GroupCharged, 0)
		}
		u.GroupCharged[len(u.ExtentGroups)-1] += charged
		if u.Charged += charged; charged == *c {
			u.Exclusive += charged
		}
		r.details[key], r.images[key] = u, r.images[key]+*c
	})
	for id, size := range w.foreign {
		r.used[id] += size * mib
	}
	return r
}

func (v *testVolume) layout() metadata.Layout {
	l := metadata.Layout{ID: v.id, Family: v.family, Volume: v.Volume, Move: v.move, Replicas: slices.Clone(v.former)}
	sets, replicas := map[string]int{}, map[string]bool{}
	for group, g := range v.groups {
		key := strings.Join(slices.Sorted(slices.Values(g.disks)), " ")
		if _, ok := sets[key]; !ok {
			sets[key], l.Sets = len(l.Sets), append(l.Sets, metadata.ReplicaSet{Disks: g.disks})
		}
		l.Sets[sets[key]].ExtentGroups = append(l.Sets[sets[key]].ExtentGroups, uint32(group))
		for _, d := range g.disks {
			replicas[d] = true
		}
	}
	for d := range replicas {
		m := &metapb.Replica{DiskId: d, State: metapb.Replica_IN}
		if v.out[d] {
			m.State = metapb.Replica_OUT
		}
		l.Replicas = append(l.Replicas, m)
	}
	slices.SortFunc(l.Replicas, func(a, b *metapb.Replica) int { return cmp.Compare(a.DiskId, b.DiskId) })
	return l
}

// input returns the planner's arguments, with nodes and disks in random order.
func (w *world) input() (State, Observed) {
	s := &layouts{extent: groupSize / block.ExtentsPerGroup, index: uint64(w.now), paused: w.paused}
	s.attached = map[block.VolumeID][]*metapb.Attachment{}
	for _, v := range w.volumes {
		s.all, s.attached[v.id] = append(s.all, v.layout()), v.attachments
	}
	reports := append(w.reports, w.measure())
	reported := func(disk string) report { return reports[max(len(reports)-1-w.lag[disk], 0)] }
	o := Observed{Waiting: w.waiting, Stalled: w.stalled, Now: w.now, History: w.history, StayedSince: int64(w.now - localityAfter)}
	o.Cluster.Nodes = slices.Collect(maps.Values(w.nodes))
	for id, d := range w.disks {
		d = proto.CloneOf(d)
		if d.Available = d.Capacity - reported(id).used[id]; d.Available < d.Capacity/100 {
			d.State = metapb.Disk_FULL
		}
		o.Cluster.Disks = append(o.Cluster.Disks, d)
	}
	o.Usage = func(volume, disk string) (int64, *metapb.ImageUsage) {
		r, key := reported(disk), [2]string{volume, disk}
		if w.detail != nil {
			return w.detail(r.images[key], r.details[key])
		}
		return r.images[key], r.details[key]
	}
	w.addAccount(&o)
	return s, o
}

// plan runs a round, commits its changes and lets a second pass.
func (w *world) plan() {
	w.last = Plan(w.input())
	for _, c := range w.last.Changes.GetMoves() {
		v := w.volumes[slices.IndexFunc(w.volumes, func(v *testVolume) bool { return v.Id == c.VolumeId })]
		v.move = c.Move
	}
	w.history, w.now, w.reports = w.last.History, w.now+time.Second, append(w.reports, w.measure())
}

// advance moves a volume's next group, and checks the rules that hold for every move. The move
// stalls if its target has no room.
func (w *world) advance(v *testVolume) {
	m := proto.CloneOf(v.move)
	g := &v.groups[m.ExtentGroups[0]]
	was := g.disks
	g.disks = slices.Clone(was)
	switch i := slices.Index(was, m.FromDisk); {
	case m.FromDisk == "":
		g.disks = append(g.disks, m.ToDisk)
	case m.ToDisk == "":
		g.disks = slices.Delete(g.disks, i, i+1)
	default:
		g.disks[i] = m.ToDisk
	}
	fewerRacks := m.Reason >= metapb.Move_RELIEF && v.Policy.Spread == metapb.Policy_RACK && distinct(g.disks, 1) < distinct(was, 1)
	if fewerRacks || distinct(g.disks, 2) != len(g.disks) || len(g.disks) < min(len(was), int(v.Policy.Replicas)) {
		w.t.Fatalf("volume %s: %v takes a group from %v to %v", v.Name, m, was, g.disks)
	}
	if to := w.disks[m.ToDisk]; to != nil && w.measure().used[to.Id] > to.Capacity {
		g.disks, w.stalled = was, append(w.stalled, query.Replica{Volume: v.id, Disk: to.Id})
		return
	}
	if m.ExtentGroups, v.move = m.ExtentGroups[1:], m; len(m.ExtentGroups) == 0 {
		v.move = nil
	}
}

// distinct counts the racks (prefix 1) or the nodes (prefix 2) of disks.
func distinct(disks []string, prefix int) int {
	seen := map[string]bool{}
	for _, d := range disks {
		seen[d[:prefix]] = true
	}
	return len(seen)
}

// step plans and advances each move by one group. It reports whether there was any work.
func (w *world) step() bool {
	w.plan()
	for _, v := range w.volumes {
		if v.move != nil {
			w.advance(v)
		}
	}
	return len(w.last.Active)+len(w.last.Queued) > 0
}

// runUntilIdle steps until the planner has had no work for longer than reports lag.
func (w *world) runUntilIdle(afterEach ...func()) {
	w.t.Helper()
	for round, quiet := 0, 0; quiet < 8; round++ {
		if quiet++; w.step() {
			quiet = 0
		}
		for _, check := range afterEach {
			check()
		}
		if round == 1000 {
			w.t.Fatalf("the planner does not converge: %+v, queued %+v", w.last.Active, w.last.Queued)
		}
	}
}

// moves describes the stored moves, like "v a1>a2 [0 1] DRAIN". An urgent one ends in "!".
func (w *world) moves() string {
	var list []string
	for _, v := range w.volumes {
		if m := v.move; m != nil {
			list = append(list, fmt.Sprintf("%s %s>%s %v %s%s", v.Name, m.FromDisk, m.ToDisk, m.ExtentGroups, m.Reason, map[bool]string{true: "!"}[m.Urgent]))
		}
	}
	return strings.Join(list, "; ")
}

// placements describes the replica sets, like "v [a1 b1][0 1]".
func (w *world) placements() string {
	var list []string
	for _, v := range w.volumes {
		text := v.Name
		for _, set := range v.layout().Sets {
			text += fmt.Sprintf(" %v%v", slices.Sorted(slices.Values(set.Disks)), set.ExtentGroups)
		}
		list = append(list, text)
	}
	return strings.Join(list, "; ")
}

func (w *world) expectMoves(want string) {
	w.t.Helper()
	if w.plan(); w.moves() != want {
		w.t.Fatalf("moves: %q\nwant:  %q\nproblems: %v", w.moves(), want, w.last.Problems)
	}
}

func (w *world) expectFinal(want string) {
	w.t.Helper()
	if w.runUntilIdle(); w.placements() != want {
		w.t.Fatalf("layout: %q\nwant:   %q\nproblems: %v", w.placements(), want, w.last.Problems)
	}
}

// expectBlocked checks that nothing moves, and that the first problem contains some text.
func (w *world) expectBlocked(text string) {
	w.t.Helper()
	w.expectMoves("")
	if p := w.last.Problems; len(p) == 0 || !p[0].Blocked || !strings.Contains(p[0].Cause+p[0].Advice(), text) {
		w.t.Fatalf("problems: %+v\nwant a blocked one with %q", p, text)
	}
}

// expectRemedy checks the answer for the latest waiting write, and the plan that follows it.
func (w *world) expectRemedy(want, moves string) {
	w.t.Helper()
	s, o := w.input()
	if got := Remedy(s, o, w.waiting[len(w.waiting)-1]); got.String() != want {
		w.t.Fatalf("the remedy is %v, want %s", got, want)
	}
	w.expectMoves(moves)
}

type scenario struct {
	name, disks string
	run         func(*world)
}

func runScenarios(t *testing.T, scenarios []scenario) {
	for _, s := range scenarios {
		t.Run(s.name, func(t *testing.T) { s.run(newWorld(t, s.disks)) })
	}
}
