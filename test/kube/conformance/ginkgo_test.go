package conformance

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"

	"github.com/gabion-storage/gabion/test/kube/lab"
)

// A pass is one run of Ginkgo. Each test belongs to exactly one.
type pass struct {
	name     string
	files    *regexp.Regexp // the upstream files with its tests; nil for all that no variant has
	from, to string         // a replacement in driver.yaml
}

var mainPass = pass{name: "main"}

// variants are the passes whose tests need a changed manifest.
var variants = []pass{
	// These tests expect a volume that only one rack can reach, and a class that waits for a pod.
	{name: "rack", files: regexp.MustCompile(`testsuites/(topology|capacity)\.go`), from: "storageclass.yaml", to: "storageclass-rack.yaml"},
	// These skip immediate binding if there are topology keys, although every rack has access.
	{name: "ephemeral", files: regexp.MustCompile(`testsuites/ephemeral\.go`), from: "TopologyKeys:", to: "#"},
}

func (p pass) owns(r result) bool {
	if p == mainPass {
		return !slices.ContainsFunc(variants, func(v pass) bool { return v.owns(r) })
	}
	return p.files.MatchString(r.LeafNodeLocation.FileName)
}

// filter returns the flags that select the tests of the pass.
func (p pass) filter() (flags []string) {
	if p != mainPass {
		return []string{"--focus-file=" + p.files.String()}
	}
	for _, v := range variants {
		flags = append(flags, "--skip-file="+v.files.String())
	}
	return flags
}

// run runs the tests of the pass in the directory scratch. It returns their results also if some
// failed.
func (p pass) run(ctx context.Context, scratch, kubeconfig string) ([]result, error) {
	programs, err := lab.SuitePrograms()
	if err != nil {
		return nil, err
	}
	here := filepath.Join(lab.Root(), "conformance")
	manifest, err := os.ReadFile(filepath.Join(here, "driver.yaml"))
	if err != nil {
		return nil, err
	}
	// Ginkgo recognizes a compiled suite by its suffix.
	suite, driver, report := filepath.Join(scratch, "e2e.test"), filepath.Join(scratch, "driver.yaml"), filepath.Join(*reportDir, p.name+".json")
	err = errors.Join(
		os.Symlink(filepath.Join(programs, "e2e"), suite),
		os.WriteFile(driver, []byte(strings.Replace(string(manifest), p.from, p.to, 1)), 0o600),
		os.RemoveAll(report))
	if err != nil {
		return nil, err
	}
	cmd := exec.CommandContext(ctx, filepath.Join(programs, "ginkgo"), append(p.filter(),
		fmt.Sprint("--procs=", *processes), "--timeout=3h", "--no-color", "--silence-skips",
		"--focus=External.Storage.*("+*focus+")",
		"--output-dir="+*reportDir, "--json-report="+filepath.Base(report),
		suite, "--",
		"--kubeconfig="+kubeconfig, "--kubectl-path="+filepath.Join(programs, "kubectl"), "--repo-root="+here, "--storage.testdriver="+driver)...)
	// With another home directory, the suite finds none of the user's SSH keys.
	cmd.Env = append(os.Environ(), "HOME="+scratch, "KUBE_SSH_KEY_PATH=", "KUBE_TEST_REPO_LIST="+filepath.Join(here, "files/registries.yaml"))
	cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGTERM}
	failure := cmd.Run()
	results, err := readReport(report)
	return slices.DeleteFunc(results, func(r result) bool { return !p.owns(r) }), errors.Join(failure, err)
}
