package consensus

import (
	"cmp"
	"maps"
	"math/bits"
	"slices"
)

// This file has the pure functions that choose the target set of voters and the next step towards
// it.

// Elector describes a server for the choice of voters.
type Elector struct {
	Name string
	Rack string
	// Voter and Leader are its current roles.
	Voter, Leader bool
	// Alive stays true for a while after a voter fails, so that a restart changes no votes.
	Alive bool
	// Fit means healthy for long enough to be promoted.
	Fit bool
	// Healthy means healthy at this moment.
	Healthy bool
	// Leaving means that it should vote only if the fault tolerance needs it.
	Leaving bool
}

// A step is one change of one server.
type step struct {
	name    string
	promote bool // else demote
}

// wanted is the maximum number of voters for a cluster size. An even number tolerates no more
// failures than the odd number below it.
func wanted(servers int) int {
	switch {
	case servers >= 5:
		return 5
	case servers >= 3:
		return 3
	}
	return 1
}

// Losses is the fault tolerance of a set of voters.
type Losses struct {
	Voters int
	// Servers is how many more voters may fail; negative if the quorum is lost.
	Servers int
	// Racks are the racks with live voters. Fatal are those whose failure would lose the quorum.
	Racks, Fatal []string
}

// LossesOf returns the fault tolerance of the voters among electors.
func LossesOf(electors []Elector) Losses {
	alive, racks := 0, map[string]int{}
	l := Losses{}
	for _, e := range electors {
		if e.Voter {
			l.Voters++
		}
		if e.Voter && e.Alive {
			alive++
			racks[e.Rack]++
		}
	}
	l.Servers = alive - quorum(l.Voters)
	l.Racks = slices.Sorted(maps.Keys(racks))
	for _, rack := range l.Racks {
		if racks[rack] > l.Servers {
			l.Fatal = append(l.Fatal, rack)
		}
	}
	return l
}

func quorum(voters int) int { return voters/2 + 1 }

// survives reports whether the quorum survives the failure of any one rack.
func (l Losses) survives() bool { return len(l.Fatal) == 0 && l.Servers >= 0 }

// electorate returns the best set of voters for a cluster size: first the most tolerated failures,
// then survival of any one rack's failure, then the fewest leaving servers, then the fewest
// changes, then the fewest unhealthy servers. It includes the leader unless that is leaving, and
// promotes only fit servers.
//
// Non-voters of one rack are interchangeable, so it enumerates only the subsets of current voters
// and fills up the rest.
func electorate(electors []Elector, servers int) []string {
	voters := slices.DeleteFunc(slices.Clone(electors), func(e Elector) bool { return !e.Voter })
	slices.SortFunc(voters, byName)
	staying := slices.DeleteFunc(slices.Clone(electors), func(e Elector) bool { return e.Leaving })
	var best *option
	for _, spare := range []map[string][]Elector{sparesOf(staying), sparesOf(electors)} {
		for kept := range uint32(1) << min(len(voters), maxVoters) {
			for size := 1; size <= wanted(servers); size += 2 {
				o := newOption(voters, kept, spare, size)
				if o != nil && (best == nil || o.better(best)) {
					best = o
				}
			}
		}
	}
	if best == nil {
		return nil
	}
	return best.names()
}

// maxVoters bounds the search; a cluster normally has at most six.
const maxVoters = 12

func byName(a, b Elector) int { return cmp.Compare(a.Name, b.Name) }

// sparesOf returns the servers that could be promoted, by rack, sorted by name.
func sparesOf(electors []Elector) map[string][]Elector {
	spare := map[string][]Elector{}
	for _, e := range electors {
		if !e.Voter && e.Fit && e.Healthy && e.Alive {
			spare[e.Rack] = append(spare[e.Rack], e)
		}
	}
	for _, list := range spare {
		slices.SortFunc(list, byName)
	}
	return spare
}

// option is a candidate set of voters.
type option struct {
	set     []Elector
	losses  Losses
	changes int
	// leaving omits the dead servers, which already count as failures.
	leaving, unhealthy int
	// collapses means that it leaves one of three or more voters. The return of a failed voter would
	// then restore no fault tolerance.
	collapses bool
}

// newOption keeps some of the present voters and fills up to size from the
// emptiest racks; nil if that cannot be.
func newOption(voters []Elector, kept uint32, spare map[string][]Elector, size int) *option {
	n := bits.OnesCount32(kept)
	if n > size {
		return nil
	}
	o := &option{changes: len(voters) - n + size - n, collapses: size == 1 && len(voters) >= 3}
	racks := map[string]int{}
	for i, v := range voters {
		switch {
		case kept&(1<<i) != 0:
			o.set = append(o.set, v)
			if v.Alive {
				racks[v.Rack]++
			}
		case v.Leader && !v.Leaving:
			return nil
		}
	}
	taken := map[string]int{}
	for len(o.set) < size {
		rack, ok := emptiest(spare, taken, racks)
		if !ok {
			return nil
		}
		e := spare[rack][taken[rack]]
		e.Voter = true
		o.set = append(o.set, e)
		taken[rack]++
		racks[rack]++
	}
	for _, e := range o.set {
		if e.Leaving && e.Alive {
			o.leaving++
		}
		if !e.Healthy {
			o.unhealthy++
		}
	}
	o.losses = LossesOf(o.set)
	return o
}

// emptiest returns the rack with the fewest voters among those with a spare server.
func emptiest(spare map[string][]Elector, taken, racks map[string]int) (best string, ok bool) {
	for rack, list := range spare {
		if taken[rack] == len(list) {
			continue
		}
		if !ok || racks[rack] < racks[best] || racks[rack] == racks[best] && rack < best {
			best, ok = rack, true
		}
	}
	return best, ok
}

func (o *option) names() []string {
	var names []string
	for _, e := range o.set {
		names = append(names, e.Name)
	}
	slices.Sort(names)
	return names
}

func (o *option) better(than *option) bool {
	switch {
	case o.losses.Servers != than.losses.Servers:
		return o.losses.Servers > than.losses.Servers
	case o.losses.survives() != than.losses.survives():
		return o.losses.survives()
	case o.collapses != than.collapses:
		return than.collapses
	case o.leaving != than.leaving:
		return o.leaving < than.leaving
	case o.changes != than.changes:
		return o.changes < than.changes
	case o.unhealthy != than.unhealthy:
		return o.unhealthy < than.unhealthy
	}
	return slices.Compare(o.names(), than.names()) < 0
}

// nextStep returns the next change towards the target voters that does not reduce fault tolerance
// and has a healthy quorum. ok is false if there is none.
func nextStep(electors []Elector, to []string) (next step, ok bool) {
	now := LossesOf(electors).Servers
	for _, s := range stepsTo(electors, to) {
		after := apply(electors, s)
		if LossesOf(after).Servers >= now && present(after) {
			return s, true
		}
	}
	return step{}, false
}

// nextLeader returns the voter that should take over from a leader that is not among the target
// voters, or "". The new leader then demotes the old one.
func nextLeader(electors []Elector, to []string) (name string) {
	for _, e := range slices.SortedFunc(slices.Values(electors), byName) {
		switch chosen := slices.Contains(to, e.Name); {
		case chosen && e.Leader:
			return ""
		case chosen && e.Voter && e.Healthy && name == "":
			name = e.Name
		}
	}
	return name
}

// stepsTo returns all changes towards the target, best first. Promotions precede demotions, because
// a failed voter may still return, and dead voters are demoted before live ones.
func stepsTo(electors []Elector, to []string) []step {
	var promotions, dead, living []step
	voters := 0
	for _, e := range slices.SortedFunc(slices.Values(electors), byName) {
		if e.Voter {
			voters++
		}
		switch chosen := slices.Contains(to, e.Name); {
		case chosen && !e.Voter:
			promotions = append(promotions, step{e.Name, true})
		case chosen || !e.Voter || e.Leader:
		case e.Alive:
			living = append(living, step{e.Name, false})
		default:
			dead = append(dead, step{e.Name, false})
		}
	}
	demotions := slices.Concat(dead, living)
	if voters > len(to) {
		return slices.Concat(demotions, promotions)
	}
	return slices.Concat(promotions, demotions)
}

func apply(electors []Elector, s step) []Elector {
	after := slices.Clone(electors)
	for i := range after {
		if after[i].Name == s.name {
			after[i].Voter = s.promote
		}
	}
	return after
}

// present reports whether a quorum of the voters is healthy, as committing the change requires.
func present(electors []Elector) bool {
	voters, healthy := 0, 0
	for _, e := range electors {
		if e.Voter {
			voters++
			if e.Healthy {
				healthy++
			}
		}
	}
	return healthy >= quorum(voters)
}
