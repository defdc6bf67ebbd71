package tool

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// A child that another package starts would stay in the node plugin's container.
func TestOnlyThisPackageStartsProcesses(t *testing.T) {
	starts := regexp.MustCompile(`\bexec\.(Command|Cmd)|\.(StartProcess|ForkExec)\b|\t[\w.]+ "os/exec"|"k8s.io/utils/exec"|\bmountutils\.New`)
	exempt := []string{"internal/tool", "internal/testkit", "csi/mount/mounttest", "cmd/internal/demo", "cmd/internal/cli/kubectl"}
	module := os.DirFS("../..")
	for _, top := range []string{"cmd", "csi", "internal", "nbd", "raft", "server"} {
		testkit.Check(t, fs.WalkDir(module, top, func(path string, _ fs.DirEntry, err error) error {
			if slices.Contains(exempt, path) {
				return fs.SkipDir
			}
			if err != nil || filepath.Ext(path) != ".go" || strings.HasSuffix(path, "_test.go") {
				return err
			}
			source, err := fs.ReadFile(module, path)
			if found := starts.Find(source); found != nil {
				t.Errorf("%s uses %s: use tool.Command", path, found)
			}
			return err
		}))
	}
}
