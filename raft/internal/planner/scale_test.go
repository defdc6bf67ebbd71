package planner

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

const (
	gib          = 1 << 30
	fleetNodes   = 1000
	fleetRacks   = 10
	fleetVolumes = 100_000
)

// fleet is a large cluster, about 70% full, with one disk on each node and one group in each volume.
type fleet struct {
	layouts
	cluster placement.Cluster
	disks   map[string]*metapb.Disk
	usage   map[string]*metapb.ImageUsage // by volume
}

func newFleet() *fleet {
	f := &fleet{layouts: layouts{extent: 64 * mib}, disks: map[string]*metapb.Disk{}, usage: map[string]*metapb.ImageUsage{}}
	f.addNodes(fleetNodes)
	random := rand.New(rand.NewPCG(1, 0))
	policy := new(metapb.Policy).WithDefaults(&metapb.InitCluster{DefaultReplicas: 3})
	for i := range fleetVolumes {
		id, size := volumeID(i), 1+random.Int64N(gib)
		l := metadata.Layout{ID: id, Family: id, Volume: &metapb.Volume{Id: id.String(), WantedSize: gib, Policy: policy}}
		var disks []string
		for _, rack := range random.Perm(fleetRacks)[:3] {
			inRack := func() *metapb.Disk { return f.cluster.Disks[random.IntN(fleetNodes/fleetRacks)*fleetRacks+rack] }
			d := inRack()
			if other := inRack(); other.Available > d.Available+4*gib {
				d = other
			}
			d.Available, disks = d.Available-size, append(disks, d.Id)
		}
		setDisks(&l, disks)
		f.all, f.usage[l.Volume.Id] = append(f.all, l), &metapb.ImageUsage{Charged: size}
	}
	return f
}

func setDisks(l *metadata.Layout, disks []string) {
	slices.Sort(disks)
	l.Sets, l.Replicas = []metadata.ReplicaSet{{Disks: disks, ExtentGroups: []uint32{0}}}, nil
	for _, d := range disks {
		l.Replicas = append(l.Replicas, &metapb.Replica{DiskId: d, State: metapb.Replica_IN})
	}
}

func (f *fleet) addNodes(n int) {
	for range n {
		i := len(f.disks)
		node := &metapb.Node{Name: fmt.Sprint("n", i), Rack: fmt.Sprint("r", i%fleetRacks), Up: true, FeatureLevel: metadata.Level}
		d := &metapb.Disk{Id: volumeID(i).String(), Node: node.Name, Capacity: 214 * gib, Available: 214 * gib, State: metapb.Disk_ONLINE}
		f.cluster.Nodes, f.cluster.Disks, f.disks[d.Id] = append(f.cluster.Nodes, node), append(f.cluster.Disks, d), d
	}
}

func (f *fleet) observed() Observed {
	usage := func(volume, _ string) (int64, *metapb.ImageUsage) { return f.usage[volume].Charged, f.usage[volume] }
	return Observed{Cluster: f.cluster, Usage: usage, Now: time.Minute, History: History{valid: true}}
}

// expand adds 10% more nodes, carries out the chosen work of each round until there is none, and
// checks the outcome. It returns the spread of fill in points, and the moved data as a multiple of
// the least that any planner must move to bring the disks within 10 points.
func (f *fleet) expand(t testing.TB, chosen func(Result) []Work) (spread, ratio float64) {
	fill := func(d *metapb.Disk) float64 { return 100 - 100*float64(d.Available)/float64(d.Capacity) }
	var total, moved float64 // in points of one disk
	for _, d := range f.cluster.Disks {
		total += fill(d)
	}
	const added = fleetNodes / 10
	minimum := added * (total - 10*fleetNodes) / (fleetNodes + added)
	f.addNodes(added)
	for work := chosen(Plan(f, f.observed())); len(work) > 0; work = chosen(Plan(f, f.observed())) {
		for _, w := range work {
			l := &f.all[position(w.Volume)]
			disks, size := l.Sets[0].Disks, f.usage[l.Volume.Id].Charged
			disks[slices.Index(disks, w.From)] = w.To
			setDisks(l, disks)
			f.disks[w.From].Available += size
			f.disks[w.To].Available -= size
			moved += 100 * float64(size) / float64(f.disks[w.To].Capacity)
		}
		if ratio = moved / minimum; ratio > 1.5 {
			t.Fatalf("%.2f times the minimum has moved", ratio)
		}
	}
	byFill := func(a, b *metapb.Disk) int { return cmp.Compare(fill(a), fill(b)) }
	if spread = fill(slices.MaxFunc(f.cluster.Disks, byFill)) - fill(slices.MinFunc(f.cluster.Disks, byFill)); spread > 10 {
		t.Fatalf("the disks end %.1f points apart", spread)
	}
	return spread, ratio
}

// The test carries out queued work at once, to save rounds. BenchmarkExpansion runs them all.
func TestExpansionOfALargeCluster(t *testing.T) {
	t.Parallel()
	spread, ratio := newFleet().expand(t, func(r Result) []Work { return slices.Concat(r.Active, r.Queued) })
	t.Logf("the disks end %.1f points apart, and %.2f times the minimum has moved", spread, ratio)
}

func BenchmarkExpansion(b *testing.B) {
	for b.Loop() {
		var rounds float64
		spread, ratio := newFleet().expand(b, func(r Result) []Work {
			rounds++
			return r.Active
		})
		b.ReportMetric(rounds, "rounds")
		b.ReportMetric(spread, "points")
		b.ReportMetric(ratio, "moved/minimum")
	}
}

// view puts the fleet into a real state machine.
func (f *fleet) view(b *testing.B) *metadata.View {
	s := metadata.New()
	apply := func(c *metapb.Command) {
		c.Level = metadata.Level
		if r := s.Apply(s.View().Index()+1, c); r.Err != nil {
			b.Fatal(r.Err)
		}
	}
	register := func(nodes int) {
		for i, n := range f.cluster.Nodes[:nodes] {
			id := f.cluster.Disks[i].Id
			f.cluster.Disks[i].Incarnation = &metapb.Incarnation{Boot: id, Process: id, Instance: id}
			apply(&metapb.Command{Kind: &metapb.Command_PutNode{PutNode: &metapb.PutNode{Node: n, Disks: f.cluster.Disks[i : i+1]}}})
		}
	}
	cluster := &metapb.InitCluster{ClusterId: volumeID(0).String(), ExtentSize: f.extent, DefaultReplicas: 3, Overcommit: placement.MaxOvercommit}
	apply(&metapb.Command{Kind: &metapb.Command_InitCluster{InitCluster: cluster}})
	register(3) // creating a volume takes time in proportion to the nodes
	for _, l := range f.all {
		create := &metapb.CreateVolume{Id: l.Volume.Id, Name: fmt.Sprint("v", position(l.ID)), Size: gib, Policy: l.Volume.Policy}
		apply(&metapb.Command{Kind: &metapb.Command_CreateVolume{CreateVolume: create}})
	}
	register(fleetNodes)
	for _, l := range f.all {
		apply(&metapb.Command{Kind: &metapb.Command_GrantPrimary{GrantPrimary: &metapb.GrantPrimary{VolumeId: l.Volume.Id, Node: "n0"}}})
		for _, c := range []*metapb.FencedCommand{
			{Kind: &metapb.FencedCommand_Takeover{Takeover: &metapb.Takeover{}}},
			{Kind: &metapb.FencedCommand_CommitExtentGroups{CommitExtentGroups: &metapb.CommitExtentGroups{ExtentGroups: []*metapb.ExtentGroup{{Disks: l.Sets[0].Disks}}}}},
		} {
			c.Fence = &metapb.Fence{VolumeId: l.Volume.Id, Generation: 1, Version: s.View().Volume(l.ID).Version}
			apply(&metapb.Command{Kind: &metapb.Command_Fenced{Fenced: c}})
		}
	}
	return s.View()
}

// BenchmarkRound measures one round, after each of a series of events.
func BenchmarkRound(b *testing.B) {
	f := newFleet()
	v := f.view(b)
	round := func(b *testing.B) {
		b.ReportAllocs()
		for b.Loop() {
			Plan(v, f.observed())
		}
	}
	b.Run("settled", round)
	f.addNodes(fleetNodes / 10)
	b.Run("expanded", round)
	for i := 0; i < len(f.disks); i += fleetRacks {
		f.cluster.Nodes[i].Up, f.cluster.Disks[i].Lost = false, true
	}
	b.Run("rack-lost", round)
	for _, d := range f.cluster.Disks {
		d.Available = d.Capacity / 20
	}
	b.Run("full", round)
}
