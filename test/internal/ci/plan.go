package main

import (
	"cmp"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
)

const (
	// prelude is the cost of the setup and make test.
	prelude seconds = 600

	// A choice runs only if the pipeline is expected to end by the choice's deadline.
	budget    seconds = 51 * 60 // leaves a margin for wrong estimates
	goal      seconds = 55 * 60 // for the tiers that commits name
	overtime  seconds = 75 * 60 // for the same, once they are planned and the machine proves slow
	unlimited seconds = math.MaxInt32
)

// choice is a job that there is a reason to run.
type choice struct {
	job
	reason   string
	deadline seconds
}

func (c choice) String() string {
	name := c.job.String()
	if len(c.parts) > 1 {
		name = fmt.Sprintf("%s (%d of %d)", c.tier.name, len(c.parts), len(c.tier.parts))
	}
	return fmt.Sprintf("%-24s %s", name, c.reason)
}

type plan struct {
	tiers         table
	commits       []commit // the newest first
	seed          uint64
	chosen, unfit []choice // the most important first
	warnings      []string
}

// newPlan chooses what runs after make test. It does no I/O.
func newPlan(tiers table, commits []commit, turnList string, seed uint64) (plan, error) {
	p := plan{tiers: tiers, commits: commits, seed: seed}
	requested, err := p.requested(turnList)
	if err != nil {
		return plan{}, err
	}
	var files []string
	for _, c := range commits {
		for _, file := range c.files {
			if !slices.Contains(files, file) {
				files = append(files, file)
			}
		}
	}
	wanted := slices.Concat(p.required(files), requested, p.named(), p.byTests(files), p.byPaths(files), p.bySeed())
	p.chosen, p.unfit = fit(wanted, func(c []choice) seconds { return prelude + estimate(merge(c, nil)) })
	for i, c := range p.chosen {
		if c.deadline == goal {
			p.chosen[i].deadline = overtime
		}
	}
	return p, nil
}

// fit accepts, in order, each choice that adds something and with which the run ends in time.
func fit(wanted []choice, end func([]choice) seconds) (chosen, unfit []choice) {
	for _, c := range wanted {
		switch {
		case slices.ContainsFunc(merge(chosen, nil), func(j job) bool { return j.includes(c.job) }):
		case end(append(slices.Clip(chosen), c)) <= c.deadline:
			chosen = append(chosen, c)
		case !slices.ContainsFunc(unfit, func(u choice) bool { return u.includes(c.job) }):
			unfit = append(unfit, c)
		}
	}
	return chosen, unfit
}

func (p *plan) required(files []string) (choices []choice) {
	for _, t := range p.tiers {
		if parts := t.names(func(p part) bool { return p.always }); t.always || parts != nil {
			choices = append(choices, choice{t.some(parts), "always runs", unlimited})
		}
		changed := t.names(func(p part) bool { return t.onEveryChange && slices.ContainsFunc(files, p.files.match) })
		if changed != nil {
			choices = append(choices, choice{t.some(changed), "concurrent code changed", unlimited})
		}
	}
	return choices
}

func (p *plan) requested(turnList string) (choices []choice, err error) {
	for turn := range strings.FieldsSeq(turnList) {
		words := cmp.Or(turns[turn], turn)
		if turn == "all" {
			words = p.tiers.String()
		}
		for word := range strings.FieldsSeq(words) {
			j, ok := p.tiers.parse(word, p.seed)
			if !ok {
				return nil, fmt.Errorf("CI_TURNS: unknown name %q; use all, upgrades, kubernetes, or some of: %v", word, p.tiers)
			}
			choices = append(choices, choice{j, "CI_TURNS has " + turn, unlimited})
		}
	}
	return choices, nil
}

// named only warns of an unknown tier, because a commit's message cannot be corrected.
func (p *plan) named() (choices []choice) {
	for _, c := range p.commits {
		for _, word := range c.tiers {
			if j, ok := p.tiers.parse(word, p.seed); ok {
				choices = append(choices, choice{j, "named by " + c.hash, goal})
			} else {
				p.warnings = append(p.warnings, fmt.Sprintf("%s names %q, but the tiers are: %v", c.hash, word, p.tiers))
			}
		}
	}
	return choices
}

// byTests chooses the tests in the changed files, and then the tiers whose helpers changed.
func (p *plan) byTests(files []string) []choice {
	var tests, helpers []choice
	for _, file := range files {
		before := len(tests)
		for _, t := range p.tiers {
			if parts := t.names(func(p part) bool { return p.files.match(file) }); parts != nil {
				tests = append(tests, choice{t.some(parts), file + " changed", budget})
			}
		}
		owner := p.tiers.first(func(t *tier) bool { return t.tests.match(file) })
		if owner != nil && len(tests) == before && !isDocument(file) {
			helpers = append(helpers, choice{owner.whole(p.seed), file + " changed", budget})
		}
	}
	return append(tests, helpers...)
}

// byPaths ranks the tiers by the changed code. Each file divides one vote among the tiers that cover
// it, so that the only tier for some code precedes one of many for other code.
func (p *plan) byPaths(files []string) (choices []choice) {
	votes, covered := map[*tier]float64{}, map[*tier][]string{}
	for _, file := range files {
		tiers := slices.DeleteFunc(slices.Clone(p.tiers), func(t *tier) bool { return !t.covers(file) })
		for _, t := range tiers {
			votes[t] += 1 / float64(len(tiers))
			covered[t] = append(covered[t], file)
		}
	}
	for _, t := range p.tiers {
		if files := covered[t]; files != nil {
			reason := "covers " + files[0]
			if len(files) > 1 {
				reason += fmt.Sprintf(" and %d more", len(files)-1)
			}
			choices = append(choices, choice{t.whole(p.seed), reason, budget})
		}
	}
	slices.SortStableFunc(choices, func(a, b choice) int { return cmp.Compare(votes[b.tier], votes[a.tier]) })
	return choices
}

const spareTime = "fills spare time"

func (p *plan) bySeed() (choices []choice) {
	for _, i := range rand.New(rand.NewPCG(p.seed, 0)).Perm(len(p.tiers)) {
		choices = append(choices, choice{p.tiers[i].whole(p.seed), spareTime, budget})
	}
	return choices
}

func (p plan) String() string {
	var b strings.Builder
	fmt.Fprintf(&b, "Recent commits: %d. Seed: %d.\n", len(p.commits), p.seed)
	for _, warning := range p.warnings {
		fmt.Fprintf(&b, "Warning: %s\n", warning)
	}
	b.WriteString("Chosen, by priority:\n")
	for _, c := range p.chosen {
		fmt.Fprintf(&b, "  %v\n", c)
	}
	heading := "Did not fit:\n"
	for _, c := range p.unfit {
		if c.reason != spareTime {
			fmt.Fprintf(&b, "%s  %v\n", heading, c)
			heading = ""
		}
	}
	jobs := merge(p.chosen, nil)
	fmt.Fprintf(&b, "Commands, some of which overlap, for about %d minutes:\n", (prelude+estimate(jobs))/60)
	fmt.Fprintf(&b, "  %4d s  make test\n", prelude)
	for _, j := range jobs {
		fmt.Fprintf(&b, "  %4d s  %s\n", j.cost(), j.command())
	}
	return b.String()
}
