package member

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// assertion matches a type assertion on a replica, or to one of its optional interfaces.
var assertion = regexp.MustCompile(
	`(?i:member|replica|\.copy|\.base)\.\(|\.\((\w+\.)?((Sync)?Poster|Verifier|Filler|LayoutKeeper|StampKeeper)\)`)

func TestOnlyThisPackageLooksForOptionalInterfaces(t *testing.T) {
	for _, dir := range []string{"server/primary", "server/primary/core", "server/replica/link", "server/primary/equalise", "test/sim"} {
		files, _ := filepath.Glob(filepath.Join("../../..", dir, "*.go"))
		if len(files) == 0 {
			t.Errorf("%s has no Go files", dir)
		}
		for _, file := range files {
			text, err := os.ReadFile(file)
			testkit.Check(t, err)
			if found := assertion.Find(text); found != nil && !strings.HasSuffix(file, "_test.go") {
				t.Errorf("%s has %q; use Of", file, found)
			}
		}
	}
}
