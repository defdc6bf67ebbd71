package manual

import (
	"fmt"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
)

var (
	inlineLink    = regexp.MustCompile(`\]\(([^)\s]+)[^)]*\)`)
	referenceLink = regexp.MustCompile(`(?m)^\[[^\]]+\]: +(\S+)`)
	heading       = regexp.MustCompile(`(?m)^#{1,6} +(.+)$`)
	punctuation   = regexp.MustCompile(`[^\pL\pN _-]`)

	// documentPath matches a page under docs, or an upper-case name such as nbd/DESIGN.md.
	documentPath = regexp.MustCompile(`\b((?:docs(?:/[\w-]+)+|(?:\w+/)*[A-Z]{2,})\.md(?:#[\w-]+)?)`)
	// sourcePath matches a path from the repository's root, but not a qualified Go name.
	sourcePath = regexp.MustCompile(`^(bench|cmd|csi|deploy|docs|internal|nbd|raft|server|test|\.ci)(/[\w*-]+)+(\.[a-z]+)*$`)
	goFileName = regexp.MustCompile(`^[a-z]\w*\.go$`)
)

func links(markdown string) []string {
	text := prose(markdown)
	return append(captures(inlineLink, text), captures(referenceLink, text)...)
}

// anchors returns the anchors that GitHub derives from a document's headings.
func anchors(markdown string) []string {
	var all []string
	for _, title := range captures(heading, withoutBlocks(markdown)) {
		slug := strings.ReplaceAll(punctuation.ReplaceAllString(strings.ToLower(title), ""), " ", "-")
		anchor := slug
		for n := 1; slices.Contains(all, anchor); n++ {
			anchor = fmt.Sprintf("%s-%d", slug, n)
		}
		all = append(all, anchor)
	}
	return all
}

// resolves reports whether a target of the form FILE[#ANCHOR] exists relative to dir.
func resolves(t *testing.T, dir, target string) bool {
	t.Helper()
	name, anchor, _ := strings.Cut(target, "#")
	name = path.Join(dir, name)
	return exists(name) && (anchor == "" || slices.Contains(anchors(read(t, name)), anchor))
}

// resolvesAbove tries a target relative to each directory that contains the named file.
func resolvesAbove(t *testing.T, name, target string) bool {
	t.Helper()
	for name != "." {
		if name = path.Dir(name); resolves(t, name, target) {
			return true
		}
	}
	return false
}

func TestLinks(t *testing.T) {
	for _, name := range files(t, `\.md$`) {
		for _, target := range links(read(t, name)) {
			if strings.HasPrefix(target, "#") {
				target = path.Base(name) + target
			}
			if !strings.Contains(target, "://") && !resolves(t, path.Dir(name), target) {
				t.Errorf("%s: broken link to %s", name, target)
			}
		}
	}
}

func TestIndex(t *testing.T) {
	const index = "docs/README.md"
	if !slices.Contains(links(read(t, "README.md")), index) {
		t.Errorf("README.md has no link to %s", index)
	}
	listed := links(read(t, index))
	for _, page := range files(t, `^docs/.*\.md$`) {
		if page != index && !slices.Contains(listed, strings.TrimPrefix(page, "docs/")) {
			t.Errorf("%s has no link to %s", index, page)
		}
	}
}

func TestPaths(t *testing.T) {
	t.Run("documents named in code", func(t *testing.T) {
		for _, name := range files(t, `\.(go|proto|ya?ml|json|tpl|txt|sh)$|^(Makefile|Dockerfile|\.ci/\w+)$`) {
			for line := range strings.Lines(read(t, name)) {
				if !strings.Contains(line, ".md") { // much faster than the regular expression
					continue
				}
				for _, target := range captures(documentPath, line) {
					if !resolvesAbove(t, name, target) {
						t.Errorf("%s names %s, which does not exist", name, target)
					}
				}
			}
		}
	})
	t.Run("code named in documents", func(t *testing.T) {
		goFiles := map[string]bool{}
		for _, name := range files(t, `\.go$`) {
			goFiles[path.Base(name)] = true
		}
		for _, name := range files(t, `\.md$`) {
			for _, span := range spans(read(t, name)) {
				if sourcePath.MatchString(span) && !resolvesAbove(t, name, span) ||
					goFileName.MatchString(span) && !goFiles[span] {
					t.Errorf("%s names %s, which does not exist", name, span)
				}
			}
		}
	})
}
