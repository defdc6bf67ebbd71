// Command ci evaluates the test results that .ci/gotest recorded in a directory. It runs in
// the repository's root.
//
//	ci skips DIR     fails if a test ran in no tier, unless test/skips.txt gives a reason
//	ci failures DIR  prints the messages of the tests that failed
package main

import (
	"errors"
	"fmt"
	"os"
)

var errUsage = errors.New("usage: ci skips|failures DIR, where DIR was GABION_TEST_RESULTS while the tests ran")

func main() {
	report, err := run(os.Args[1:])
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	fmt.Print(report)
}

func run(args []string) (report string, err error) {
	if len(args) != 2 || args[1] == "" {
		return "", errUsage
	}
	switch results := os.DirFS(args[1]); args[0] {
	case "skips":
		return "every test ran, or is listed in " + exceptionsFile + "\n", check(os.DirFS("."), results)
	case "failures":
		return failures(results)
	}
	return "", errUsage
}
