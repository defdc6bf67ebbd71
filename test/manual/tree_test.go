package manual

import (
	"io/fs"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

const (
	root = "../.."
	// manualPage matches the documents for users and the guides to the tests and benchmarks, as
	// opposed to the packages' design documents.
	manualPage = `^(docs/.+|(test/)?[\w-]+|(bench|test/compat)/README)\.md$`
)

var (
	codeBlock = regexp.MustCompile("(?ms)^ *```[^\n]*\n(.*?)^ *```$")
	codeSpan  = regexp.MustCompile("`([^`]+)`")
)

// files returns the paths in the repository that match a regular expression.
func files(t *testing.T, pattern string) []string {
	t.Helper()
	match := regexp.MustCompile(pattern)
	var names []string
	err := fs.WalkDir(os.DirFS(root), ".", func(name string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && name != "." && name != ".ci" && strings.HasPrefix(entry.Name(), "."):
			return fs.SkipDir
		case entry.Type().IsRegular() && match.MatchString(name):
			names = append(names, name)
		}
		return nil
	})
	if err != nil || len(names) == 0 {
		t.Fatalf("found %d files that match %s: %v", len(names), pattern, err)
	}
	return names
}

func read(t *testing.T, name string) string {
	t.Helper()
	text, err := fs.ReadFile(os.DirFS(root), name)
	testkit.Check(t, err)
	return string(text)
}

// exists reports whether the repository has a file or directory that matches a glob pattern.
func exists(pattern string) bool {
	matches, err := fs.Glob(os.DirFS(root), pattern)
	return err == nil && len(matches) > 0
}

// captures returns the first group of every match.
func captures(re *regexp.Regexp, text string) []string {
	var groups []string
	for _, match := range re.FindAllStringSubmatch(text, -1) {
		groups = append(groups, match[1])
	}
	return groups
}

func withoutBlocks(markdown string) string { return codeBlock.ReplaceAllString(markdown, "") }

// spans returns the code spans of a document, each as one line.
func spans(markdown string) []string {
	all := captures(codeSpan, withoutBlocks(markdown))
	for i, span := range all {
		all[i] = strings.Join(strings.Fields(span), " ")
	}
	return all
}

// prose returns Markdown without its code blocks and code spans.
func prose(markdown string) string { return codeSpan.ReplaceAllString(withoutBlocks(markdown), "") }

// elided converts text, in which "…" stands for any part of one line, to a regular expression.
func elided(text string) string { return strings.ReplaceAll(regexp.QuoteMeta(text), "…", ".+") }
