package main

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"path"
	"regexp"
	"slices"
	"strings"
)

// test identifies a test or subtest. In an exception, name is a pattern of path.Match.
type test struct {
	dir  string // of its package, relative to the repository
	name string
}

func (t test) String() string { return t.dir + " " + t.name }

func (t test) compare(other test) int { return strings.Compare(t.String(), other.String()) }

func (t test) matches(exception test) bool {
	ok, _ := path.Match(exception.name, t.name) // a malformed pattern excuses nothing
	return ok && t.dir == exception.dir
}

var testFunction = regexp.MustCompile(`^func (?:Test|Fuzz)\w*\((?:\w+ )?\*testing\.[TF]\)`)

type declaration struct {
	test
	file string
}

// declarations lists the tests of all modules. It reads the source, because `go test -list` omits
// tests that a build constraint excludes.
func declarations(source fs.FS) (tests []declaration, err error) {
	err = fs.WalkDir(source, ".", func(file string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && (entry.Name() == "testdata" || entry.Name() == ".git"):
			return fs.SkipDir
		case !strings.HasSuffix(file, "_test.go"):
			return nil
		}
		declared, err := declarationsIn(source, file)
		tests = append(tests, declared...)
		return err
	})
	return tests, err
}

// declarationsIn parses the file, because a string or a comment may contain the text of a test.
func declarationsIn(source fs.FS, file string) (tests []declaration, err error) {
	code, err := fs.ReadFile(source, file)
	if err != nil {
		return nil, err
	}
	parsed, err := parser.ParseFile(token.NewFileSet(), file, code, parser.SkipObjectResolution)
	if err != nil {
		return nil, err
	}
	for _, d := range parsed.Decls {
		if f, ok := d.(*ast.FuncDecl); ok && testFunction.Match(code[f.Pos()-parsed.FileStart:]) {
			tests = append(tests, declaration{test{path.Dir(file), f.Name.Name}, file})
		}
	}
	return tests, nil
}

// readExceptions reads exceptionsFile. Each entry must be below a comment, and name a declared test.
func readExceptions(source fs.FS, declared []declaration) (exceptions []test, err error) {
	text, err := fs.ReadFile(source, exceptionsFile)
	if err != nil {
		return nil, err
	}
	explained := false
	for i, line := range strings.Split(string(text), "\n") {
		fields := strings.Fields(line)
		if len(fields) == 0 || strings.HasPrefix(fields[0], "#") {
			explained = len(fields) > 0
			continue
		}
		if len(fields) != 2 || !explained {
			return nil, fmt.Errorf("%s:%d: want a directory and a test, below a comment with the reason", exceptionsFile, i+1)
		}
		function, _, _ := strings.Cut(fields[1], "/")
		if !slices.ContainsFunc(declared, func(d declaration) bool { return d.matches(test{fields[0], function}) }) {
			return nil, fmt.Errorf("%s:%d: %s has no test %s", exceptionsFile, i+1, fields[0], function)
		}
		exceptions = append(exceptions, test{fields[0], fields[1]})
	}
	return exceptions, nil
}

// readResults reads outputs of `go test -json`. A test that was only ever skipped maps to false.
// The tests of recordOmitted count as run.
func readResults(results fs.FS) (map[test]bool, error) {
	ran := map[test]bool{}
	return ran, readEvents(results, func(t test, e event) {
		if slices.Contains([]string{"pass", "fail", "skip", "omit"}, e.Action) {
			ran[t] = ran[t] || e.Action != "skip"
		}
	})
}
