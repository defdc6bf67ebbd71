package main

import (
	"cmp"
	"fmt"
	"go/ast"
	"go/build"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// A rule is some code, and the tests that must detect its mutants.
type rule struct {
	list, title string
	code        []code
	suites      []suite
}

type code struct {
	file      string
	functions []string // all, if empty
	harmless  []string // names of mutants
}

type suite struct{ dir, pattern string }

// parseRules reads a list in the format of test/MUTATION.md.
func parseRules(list, text string) ([]rule, error) {
	var rules []rule
	var r *rule
	needsReason := false
	for i, line := range strings.Split(text+"\n", "\n") {
		keyword, rest, _ := strings.Cut(strings.TrimSpace(line), " ")
		words := strings.Fields(rest)
		switch {
		case keyword == "because" && rest != "":
			needsReason = false
		case keyword == "harmless" && r != nil && r.code != nil:
			c := &r.code[len(r.code)-1]
			c.harmless, needsReason = append(c.harmless, rest), true
		case needsReason:
			return nil, fmt.Errorf("%s:%d: a harmless mutant needs a reason after \"because\"", list, i+1)
		case keyword == "" || keyword == "#":
		case keyword == "rule":
			rules = append(rules, rule{list: list, title: rest})
			r = &rules[len(rules)-1]
		case keyword == "code" && r != nil && len(words) > 0:
			r.code = append(r.code, code{file: words[0], functions: words[1:]})
		case keyword == "tests" && r != nil && len(words) == 2:
			r.suites = append(r.suites, suite{words[0], words[1]})
		default:
			return nil, fmt.Errorf("%s:%d: unexpected line %q; see test/MUTATION.md", list, i+1, line)
		}
	}
	return rules, nil
}

func recordedRules() ([]rule, error) {
	lists, err := filepath.Glob("test/mutation/*.txt")
	if err != nil {
		return nil, err
	}
	var all []rule
	for _, list := range lists {
		text, err := os.ReadFile(list)
		if err != nil {
			return nil, err
		}
		rules, err := parseRules(list, string(text))
		if err != nil {
			return nil, err
		}
		all = append(all, rules...)
	}
	return all, nil
}

// rulesFor returns the recorded rules of a list, package or file. If there are none, it returns a
// rule with all the code there, and all tests of the package.
func rulesFor(path string, recorded []rule) (rules []rule) {
	for _, r := range recorded {
		r.code = slices.DeleteFunc(slices.Clone(r.code), func(c code) bool {
			return path != r.list && path != c.file && path != filepath.Dir(c.file)
		})
		if len(r.code) > 0 {
			rules = append(rules, r)
		}
	}
	if rules != nil {
		return rules
	}
	dir, files := filepath.Dir(path), []string{filepath.Base(path)}
	if filepath.Ext(path) != ".go" {
		dir = path
		p, _ := build.ImportDir(path, 0) // a rule without code fails later
		files = p.GoFiles
	}
	r := rule{title: path, suites: []suite{{dir, "."}}}
	for _, file := range files {
		r.code = append(r.code, code{file: filepath.Join(dir, file)})
	}
	return []rule{r}
}

// withTests returns the rule with another package of tests or another pattern, if either is given.
func (r rule) withTests(dir, pattern string) rule {
	if dir+pattern != "" && len(r.suites) > 0 {
		r.suites = []suite{{cmp.Or(dir, r.suites[0].dir), cmp.Or(pattern, ".")}}
	}
	return r
}

func (r rule) lists(file string) bool {
	return slices.ContainsFunc(r.code, func(c code) bool { return c.file == file })
}

func (r rule) covers(file, function string) bool {
	return slices.ContainsFunc(r.code, func(c code) bool { return c.covers(file, function) })
}

func (c code) covers(file, function string) bool {
	return c.file == file && (len(c.functions) == 0 || slices.Contains(c.functions, function))
}

// mutants selects the rule's mutants. It fails if the rule names a file, a function or a harmless
// mutant that no longer exists.
func (r rule) mutants(in *program, all []mutant) (own []mutant, _ error) {
	for _, c := range r.code {
		file, ok := in.files[c.file]
		if !ok {
			return nil, fmt.Errorf("the package has no %s; update %s", c.file, r.list)
		}
		found := map[string]bool{}
		for _, d := range file.tree.Decls {
			if f, ok := d.(*ast.FuncDecl); ok {
				found[f.Name.Name] = true
			}
		}
		for _, m := range all {
			if c.covers(m.file, m.function) {
				found[m.name], own = true, append(own, m)
			}
		}
		for _, name := range slices.Concat(c.functions, c.harmless) {
			if !found[name] {
				return nil, fmt.Errorf("%s has no %q; update %s", c.file, name, r.list)
			}
		}
	}
	return own, nil
}

func (r rule) harmless(m mutant) bool {
	return slices.ContainsFunc(r.code, func(c code) bool { return c.file == m.file && slices.Contains(c.harmless, m.name) })
}
