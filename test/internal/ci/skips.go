package main

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"slices"
)

const exceptionsFile = "test/skips.txt"

// check returns an error for each test that did not run and has no exception.
func check(source, results fs.FS) error {
	declared, err := declarations(source)
	if err != nil {
		return err
	}
	exceptions, err := readExceptions(source, declared)
	if err != nil {
		return err
	}
	ran, err := readResults(results)
	if err != nil {
		return err
	}
	all := slices.Collect(maps.Keys(ran))
	for _, d := range declared {
		all = append(all, d.test)
	}
	slices.SortFunc(all, test.compare)
	var problems []error
	for _, t := range slices.Compact(all) {
		if ran[t] || slices.ContainsFunc(exceptions, t.matches) {
			continue
		}
		cause := "no tier selects it"
		if _, selected := ran[t]; selected {
			cause = "every tier skips it"
		}
		problems = append(problems, fmt.Errorf("%v: %s; run it, or give the reason in %s", t, cause, exceptionsFile))
	}
	return errors.Join(problems...)
}
