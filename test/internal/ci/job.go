package main

import (
	"cmp"
	"slices"
	"strings"
)

// job is one call of make.
type job struct {
	tier  *tier
	parts []string // nil for the whole tier
}

// some returns the smallest job that runs the parts.
func (t *tier) some(parts []string) job {
	if t.narrow == nil {
		return job{tier: t}
	}
	return job{t, parts}
}

// whole returns the job that runs the tier, or the seed's sample of it.
func (t *tier) whole(seed uint64) job {
	j := job{tier: t}
	if t.cost > 0 {
		return j
	}
	size := cmp.Or(t.sample, len(t.parts))
	groups := (len(t.parts) + size - 1) / size
	for i := int(seed % uint64(groups)); i < len(t.parts); i += groups {
		j.parts = append(j.parts, t.parts[i].name)
	}
	return j
}

func (j job) has(p part) bool { return j.parts == nil || slices.Contains(j.parts, p.name) }

func (j job) includes(other job) bool {
	return j.tier == other.tier && !slices.ContainsFunc(j.tier.parts, func(p part) bool { return other.has(p) && !j.has(p) })
}

func (j job) cost() seconds {
	t := j.tier
	if j.parts == nil {
		return t.cost
	}
	sum := t.base
	for _, p := range t.parts {
		if j.has(p) {
			sum += cmp.Or(p.cost, t.each)
		}
	}
	return min(sum, cmp.Or(t.cost, sum))
}

func (j job) args() []string {
	args := strings.Fields(cmp.Or(j.tier.args, j.tier.name))
	if j.parts != nil {
		args = append(args, j.tier.narrow(j.parts))
	}
	return args
}

// command returns the job as a shell command.
func (j job) command() string {
	args := j.args()
	if j.parts != nil {
		args[len(args)-1] = strings.Replace(args[len(args)-1], "=", "='", 1) + "'"
	}
	return "make " + strings.Join(args, " ")
}

// String returns the job as a trailer names it.
func (j job) String() string {
	if j.parts == nil {
		return j.tier.name
	}
	return j.tier.name + ":" + strings.Join(j.parts, "+")
}

// parse is the inverse of job.String.
func (tiers table) parse(word string, seed uint64) (j job, ok bool) {
	name, list, narrowed := strings.Cut(word, ":")
	t := tiers.first(func(t *tier) bool { return t.name == name })
	if t == nil {
		return job{}, false
	}
	wanted := strings.Split(list, "+")
	parts := t.names(func(p part) bool { return slices.Contains(wanted, p.name) })
	if !narrowed || len(parts) < len(wanted) { // a fix may have renamed the test
		return t.whole(seed), true
	}
	return t.some(parts), true
}

// merge returns one job for each tier that the choices select or need, except those that have
// started, in the order in which they run.
func merge(choices []choice, started []job) (jobs []job) {
	add := func(j job) {
		same := func(other job) bool { return other.tier == j.tier }
		switch i := slices.IndexFunc(jobs, same); {
		case j.tier == nil || slices.ContainsFunc(started, same):
		case i < 0:
			jobs = append(jobs, j)
		case j.parts == nil || jobs[i].parts == nil:
			jobs[i].parts = nil
		default:
			jobs[i].parts = j.tier.names(func(p part) bool { return j.has(p) || jobs[i].has(p) })
		}
	}
	for _, c := range choices {
		add(job{tier: c.tier.needs})
		add(c.job)
	}
	slices.SortStableFunc(jobs, func(a, b job) int {
		if a.tier.stage == b.tier.stage && a.tier.stage.paired() {
			return cmp.Compare(b.cost(), a.cost()) // so that no long job runs alone at the end
		}
		return cmp.Compare(a.tier.stage, b.tier.stage)
	})
	return jobs
}

// estimate returns the time that the jobs take together.
func estimate(jobs []job) seconds {
	var sum, longest [stages]seconds
	for _, j := range jobs {
		s, cost := j.tier.stage, j.cost()
		sum[s], longest[s] = sum[s]+cost, max(longest[s], cost)
	}
	foreground := sum[alone]
	for _, s := range []stage{shortPairs, longPairs} {
		foreground += max(longest[s], sum[s]*6/10)
	}
	// The foreground leaves about a third of the CPU time to the background.
	return foreground + max(0, sum[background]-foreground/3) + sum[idle]
}
