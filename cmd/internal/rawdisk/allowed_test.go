package rawdisk

import (
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

func TestAllowFileAsEditorsSaveIt(t *testing.T) {
	for _, file := range []string{
		"# disks\n/a\n\n  /b*  \n", "\ufeff/a\r\n/b*", "/a\r/b*\r", "/a # bay 1\n/b*\t#bay 2\n#/c\n",
		"\xff\xfe/\x00a\x00\n\x00/\x00b\x00*\x00",
	} {
		if got := parsePatterns([]byte(file)); !slices.Equal(got, []string{"/a", "/b*"}) {
			t.Errorf("%q has the patterns %q", file, got)
		}
	}
}

func FuzzParsePatterns(f *testing.F) {
	f.Add([]byte("\ufeff/dev/sd* # comment\r\n"))
	f.Fuzz(func(t *testing.T, file []byte) {
		for _, pattern := range parsePatterns(file) {
			if !filepath.IsAbs(pattern) || strings.ContainsAny(pattern, "\r\n") {
				t.Errorf("%q has the pattern %q", file, pattern)
			}
		}
	})
}
