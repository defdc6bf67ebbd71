package rawdisk

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestAllowFileAsEditorsSaveIt(t *testing.T) {
	for _, file := range []string{
		"# disks\n/a\n\n  /b*  \n", "\ufeff/a\r\n/b*", "/a\r/b*\r", "/a # bay 1\n/b*\t#bay 2\n#/c\n",
		"\xff\xfe/\x00a\x00\n\x00/\x00b\x00*\x00",
	} {
		if got, problems := parsePatterns([]byte(file)); !slices.Equal(got, []string{"/a", "/b*"}) || problems != nil {
			t.Errorf("%q has the patterns %q and the problems %q", file, got, problems)
		}
	}
}

func keeperAllowing(t *testing.T, content string) *Keeper {
	file := filepath.Join(t.TempDir(), "allowed")
	testkit.Check(t, os.WriteFile(file, []byte(content), 0o600))
	return NewKeeper(KeeperConfig{Host: New(t.TempDir(), ""), AllowFile: file})
}

func TestAllowFileNegatesAsAShellDoes(t *testing.T) {
	for _, pattern := range []string{"/dev/nvme[!0]n1", "/dev/nvme[^0]n1"} {
		if k := keeperAllowing(t, pattern); k.matchesPattern("/dev/nvme0n1") || !k.matchesPattern("/dev/nvme1n1") {
			t.Errorf("%s does not mean all drives but the first", pattern)
		}
	}
}

func TestRefusalNamesIgnoredLines(t *testing.T) {
	for line, want := range map[string]string{
		`"/dev/sdb"`:                         "has quotes",
		"sdb":                                "not an absolute path",
		"/dev/sd{b,c}":                       "has braces",
		"/dev/sd[[:alpha:]]":                 "named class",
		"/dev/sdb,/dev/sdc":                  "is a list",
		"/dev/sdb /dev/sdc":                  "is a list",
		"/dev/sdb,":                          "is a list",
		"/dev/sd[b":                          "malformed",
		strings.Repeat("/a\n", maxAllowFile): "larger than 1MiB",
	} {
		_, err := keeperAllowing(t, "# disks\n"+line).permit("/dev/sdb")
		expectRefusal(t, err, want)
	}
}

func FuzzParsePatterns(f *testing.F) {
	f.Add([]byte("\ufeff/dev/sd* # comment\r\n"))
	f.Fuzz(func(t *testing.T, file []byte) {
		patterns, _ := parsePatterns(file)
		for _, pattern := range patterns {
			if !filepath.IsAbs(pattern) || strings.ContainsAny(pattern, "\r\n") {
				t.Errorf("%q has the pattern %q", file, pattern)
			}
		}
	})
}
