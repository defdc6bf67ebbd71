package faultpoint

import (
	"io/fs"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// The package fault takes strings and a nil Set, so the compiler cannot enforce
// these rules.
func TestProductUsesDeclaredPoints(t *testing.T) {
	for _, rule := range []struct{ dirs, forbidden, remedy string }{
		{"cmd csi internal nbd raft server", `\.([Hh]it|[Aa]rmed)\(".*`, "declare the point in this package"},
		{"nbd server/image server/iosched server/primary server/replica server/vfs", `\.[Ff]aults? [!=]= nil`, "use Armed, so that --fault-injection alone changes no code path"},
	} {
		root, forbidden := os.DirFS("../.."), regexp.MustCompile(rule.forbidden)
		for dir := range strings.FieldsSeq(rule.dirs) {
			testkit.Check(t, fs.WalkDir(root, dir, func(file string, _ fs.DirEntry, err error) error {
				if err != nil || !strings.HasSuffix(file, ".go") || strings.HasSuffix(file, "_test.go") {
					return err
				}
				code, err := fs.ReadFile(root, file)
				if found := forbidden.Find(code); found != nil {
					t.Errorf("%s has `%s`: %s", file, found, rule.remedy)
				}
				return err
			}))
		}
	}
}
