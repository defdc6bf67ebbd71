// Command skips fails if a test ran in no tier of CI, unless test/skips.txt gives a reason. It runs
// in the repository's root, and its argument is the directory of the results that .ci/gotest
// recorded.
package main

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"slices"
)

const (
	module         = "github.com/gabion-storage/gabion"
	exceptionsFile = "test/skips.txt"
)

func main() {
	if len(os.Args) != 2 || os.Args[1] == "" {
		fmt.Fprintln(os.Stderr, "skips: name the directory that was GABION_TEST_RESULTS while the tests ran")
		os.Exit(2)
	}
	if err := check(os.DirFS("."), os.DirFS(os.Args[1])); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	fmt.Println("every test ran, or is listed in", exceptionsFile)
}

// check returns an error for each test that did not run and has no exception.
func check(source, results fs.FS) error {
	declared, err := declaredTests(source)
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
	all := slices.SortedFunc(slices.Values(slices.AppendSeq(declared, maps.Keys(ran))), test.compare)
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
