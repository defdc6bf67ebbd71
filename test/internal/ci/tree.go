package main

import (
	"errors"
	"io/fs"
	"os"
	"path"
	"reflect"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"

	"github.com/gabion-storage/gabion/internal/testkit/release"
	"github.com/gabion-storage/gabion/test/vm/scenario"
)

// tree is what the table of tiers takes from the source.
type tree struct {
	tests         []declaration
	racePackages  []part
	newestRelease string

	shortScenarios, otherScenarios, kernelScenarios []part
}

func readTree(root string) (t tree, err error) {
	source := os.DirFS(root)
	if t.tests, err = declarations(source); err != nil {
		return t, err
	}
	t.newestRelease, err = release.Newest(release.Tree(root))
	err = errors.Join(err, t.readPackages(root), t.readScenarios(source))
	return t, err
}

// unracedList matches the Makefile's lists of the packages that make race leaves out.
var unracedList = regexp.MustCompile(`(?m)^(?:PROCESSES|SUITES|NO_RACE) *:=((?:.*\\\n)*.*)`)

// readPackages lists the packages of make race. Besides its own code, a package stands for those of
// its imports that its tests drive: the internal ones below or beside it, and those that have no
// tests or no race run of their own.
func (t *tree) readPackages(root string) error {
	makefile, err := os.ReadFile(path.Join(root, "Makefile"))
	if err != nil {
		return err
	}
	var unraced patterns
	for _, list := range unracedList.FindAllStringSubmatch(string(makefile), -1) {
		unraced += patterns(strings.ReplaceAll(list[1], " ./", " "))
	}
	tested := map[string]bool{}
	for _, d := range t.tests {
		tested[d.dir] = true
	}
	list, err := output(root, "go", "list", "-e", "-f",
		`{{.ImportPath}} {{join .Imports " "}} {{join .TestImports " "}} {{join .XTestImports " "}}`, "./...")
	for line := range strings.Lines(list) {
		packages := strings.Fields(line)
		dir := strings.TrimPrefix(packages[0], module+"/")
		if !tested[dir] || unraced.match(dir) {
			continue
		}
		p := part{name: dir, files: patterns(dir + "/*.go"), cost: raceCosts[dir]}
		for _, imported := range slices.Compact(slices.Sorted(slices.Values(packages[1:]))) {
			imported, ours := strings.CutPrefix(imported, module+"/")
			near := strings.HasPrefix(imported, dir+"/internal/") || strings.HasPrefix(imported, path.Dir(dir)+"/internal/")
			unracedProduct := unraced.match(imported) && !strings.HasPrefix(imported, "test/")
			if ours && (near || !tested[imported] || unracedProduct) {
				p.files += patterns(" " + imported + "/*.go")
			}
		}
		t.racePackages = append(t.racePackages, p)
	}
	// The slowest start first, so that none of them runs alone at the end.
	slices.SortStableFunc(t.racePackages, func(a, b part) int { return int(b.cost - a.cost) })
	return err
}

// readScenarios lists the VM scenarios, each with the files that declare and implement it.
func (t *tree) readScenarios(source fs.FS) error {
	const dir = "test/vm/scenario/"
	files, err := fs.Glob(source, dir+"*.go")
	if err != nil {
		return err
	}
	code := make([]string, len(files))
	for i, file := range files {
		text, err := fs.ReadFile(source, file)
		if err != nil {
			return err
		}
		code[i] = string(text)
	}
	short := regexp.MustCompile(shortScenarios)
	for _, s := range scenario.All() {
		if s.Long {
			continue
		}
		entry := reflect.ValueOf(s.Run).Pointer()
		file, _ := runtime.FuncForPC(entry).FileLine(entry)
		p := part{name: s.Name, files: patterns(dir + path.Base(file))}
		p.cost = scenarioCosts[s.Name]
		for i, file := range files {
			if strings.Contains(code[i], "Name: "+strconv.Quote(s.Name)+", Run:") {
				p.files += patterns(" " + file)
			}
		}
		if short.MatchString(s.Name) {
			t.shortScenarios = append(t.shortScenarios, p)
		} else {
			t.otherScenarios = append(t.otherScenarios, p)
		}
		if !s.Once {
			t.kernelScenarios = append(t.kernelScenarios, part{name: s.Name, cost: p.cost})
		}
	}
	return nil
}
