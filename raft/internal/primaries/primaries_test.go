package primaries

import (
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
)

// model is a cluster whose node i is in rack i%3.
type model struct {
	nodes   int
	fitness map[int]Fitness
	busy    map[int]bool // overloaded
	volumes []modelVolume
	local   bool // the volumes have `locality: consumer`
	shared  bool // their entries have consumers too
}

type modelVolume struct {
	primary, consumer, entry int // nowhere: not a node of the cluster
	replicas                 []int
}

const nowhere = -1

func (m *model) loads() []int {
	loads := make([]int, m.nodes)
	for _, v := range m.volumes {
		loads[v.primary]++
	}
	return loads
}

func (m *model) survey() (list []Volume) {
	loads := m.loads()
	for i, v := range m.volumes {
		out := Volume{ID: block.VolumeID{UUID: block.UUID{byte(i >> 8), byte(i)}}}
		var all []Candidate
		for _, n := range v.replicas {
			c := Candidate{Node: strconv.Itoa(n), Fitness: m.fitness[n], Distance: Far, Load: loads[n], Entry: n == v.entry, Overloaded: m.busy[n]}
			if n == v.consumer || m.shared && n == v.entry {
				c.Distance, c.Local = SameNode, m.local
			} else if n%3 == v.consumer%3 {
				c.Distance = SameRack
			}
			all = append(all, c)
		}
		FavourConsumers(all)
		for _, c := range all {
			if c.Node == strconv.Itoa(v.primary) {
				c.Load--
				out.Primary = c
			} else {
				out.Others = append(out.Others, c)
			}
		}
		list = append(list, out)
	}
	return list
}

// converge carries out plans until one is empty, and counts the handovers.
func (m *model) converge(t *testing.T) (handovers int) {
	t.Helper()
	for range 100 {
		plan := Balance(m.survey(), WeightFor(len(m.volumes), m.nodes), 64)
		if len(plan) == 0 {
			return handovers
		}
		for _, h := range plan {
			m.volumes[int(h.Volume.UUID[0])<<8|int(h.Volume.UUID[1])].primary, _ = strconv.Atoi(h.To.Node)
		}
		handovers += len(plan)
	}
	t.Fatal("the primaries do not converge")
	return 0
}

// served returns n volumes with replicas on nodes 0, 1 and 2.
func served(n, primary, consumer int) []modelVolume {
	return slices.Repeat([]modelVolume{{primary, consumer, nowhere, []int{0, 1, 2}}}, n)
}

func TestBalance(t *testing.T) {
	for name, c := range map[string]struct {
		volumes   []modelVolume
		fitness   map[int]Fitness
		loads     []int
		handovers int
	}{
		"after a rolling restart":    {served(60, 0, nowhere), nil, []int{22, 19, 19}, 38},
		"a small imbalance":          {served(3, 0, nowhere), nil, []int{3, 0, 0}, 0},
		"the consumer's node":        {served(1, 0, 2), nil, []int{0, 0, 1}, 1},
		"the consumer's rack":        {served(1, 0, 4), nil, []int{0, 1, 0}, 1},
		"all consumers on one node":  {served(60, 0, 0), nil, []int{60, 0, 0}, 0},
		"balanced, but all far away": {slices.Concat(served(5, 0, 1), served(5, 1, 2), served(5, 2, 0)), nil, []int{5, 5, 5}, 15},
		"an unsafe consumer":         {served(1, 0, 2), map[int]Fitness{2: Unsafe}, []int{1, 0, 0}, 0},
		"a cordoned primary":         {served(2, 0, 0), map[int]Fitness{0: Retiring}, []int{0, 1, 1}, 2},
		"no fit node":                {served(9, 0, 1), map[int]Fitness{0: NoReplica, 1: OutOfSync, 2: Retiring}, []int{9, 0, 0}, 0},
	} {
		m := &model{nodes: 3, fitness: c.fitness, volumes: c.volumes}
		if n := m.converge(t); n != c.handovers || !slices.Equal(m.loads(), c.loads) {
			t.Errorf("%s: %v after %d handovers, want %v after %d", name, m.loads(), n, c.loads, c.handovers)
		}
	}
}

func TestLocalityOutweighsLoadButNotFitness(t *testing.T) {
	m := &model{nodes: 3, volumes: slices.Concat(served(30, 0, 0), served(30, 1, 0)), local: true, busy: map[int]bool{0: true}}
	if n := m.converge(t); n != 30 || m.loads()[0] != 60 {
		t.Errorf("%v after %d handovers", m.loads(), n)
	}
	m.fitness = map[int]Fitness{0: Retiring}
	if n := m.converge(t); m.loads()[0] != 0 {
		t.Errorf("with a cordon, %v after %d handovers", m.loads(), n)
	}
}

func TestOverloadedConsumerGivesOnlyToNodesWithRoom(t *testing.T) {
	m := &model{nodes: 3, volumes: served(60, 0, 0), busy: map[int]bool{0: true, 1: true}, fitness: map[int]Fitness{2: Retiring}}
	if n := m.converge(t); n != 0 {
		t.Errorf("without a node that has room, %v after %d handovers", m.loads(), n)
	}
	m.fitness = nil
	if n := m.converge(t); !slices.Equal(m.loads(), []int{33, 0, 27}) {
		t.Errorf("%v after %d handovers", m.loads(), n)
	}
}

func TestDirectClientsMoveLast(t *testing.T) {
	m := &model{nodes: 3, volumes: served(4, 0, nowhere)}
	for i, entry := range []int{0, 0, 2, 0} {
		m.volumes[i].entry = entry
	}
	if n := m.converge(t); n != 1 || m.volumes[2].primary != 2 {
		t.Errorf("after %d handovers: %v", n, m.volumes)
	}
}

// Random clusters converge, and stop reacting to a volume that is attached and detached in turn.
func TestNeverOscillates(t *testing.T) {
	for seed := range uint64(200) {
		r := rand.New(rand.NewPCG(seed, 0))
		m := &model{nodes: 3 + r.IntN(10), fitness: map[int]Fitness{r.IntN(20): Retiring}, busy: map[int]bool{r.IntN(4): true, r.IntN(20): true}, shared: seed%4 == 0}
		consumers := 1 + r.IntN(m.nodes+3)
		for range 1 + r.IntN(400) {
			replicas := r.Perm(m.nodes)[:1+r.IntN(3)]
			m.volumes = append(m.volumes, modelVolume{slices.Min(replicas), r.IntN(consumers) - 1, r.IntN(m.nodes), replicas})
		}
		if n := m.converge(t); n > len(m.volumes)*3/2 {
			t.Errorf("seed %d: %d handovers of %d volumes", seed, n, len(m.volumes))
		}
		for round := range 6 {
			m.volumes = append(m.volumes, modelVolume{replicas: []int{0}})
			n := m.converge(t)
			m.volumes = m.volumes[:len(m.volumes)-1]
			if n += m.converge(t); n > 0 && round > 3 {
				t.Errorf("seed %d: %d handovers in round %d", seed, n, round)
			}
		}
	}
}

func TestRank(t *testing.T) {
	want := []Candidate{
		{Node: "local", Distance: SameNode, Load: 50, Local: true},
		{Node: "consumer", Distance: SameNode, Load: 11},
		{Node: "its rack", Distance: SameRack, Load: 10},
		{Node: "client's server", Distance: Far, Load: 30, Entry: true},
		{Node: "least loaded", Distance: Far, Load: 10},
		{Node: "overloaded reader", Distance: SameNode, Load: 15},
		{Node: "cordoned", Fitness: Retiring},
		{Node: "unsafe", Fitness: Unsafe},
		{Node: "out of sync", Fitness: OutOfSync},
	}
	got := slices.Clone(want)
	slices.Reverse(got)
	if Rank(got, 2); !slices.Equal(got, want) {
		t.Errorf("got %v", got)
	}
}
