package compat

import (
	_ "embed"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/tools/go/packages"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/internal/testkit/release"
	"github.com/gabion-storage/gabion/test/compat/internal/surface"
)

const (
	module = "github.com/gabion-storage/gabion"
	// timeout bounds every wait. It is far longer than needed, because the machine may be busy.
	timeout = 90 * time.Second
)

var (
	//go:embed releases.txt
	releaseList string
	//go:embed accepted.txt
	acceptedList string

	current  *build
	releases []*build
	// newest is the last release. Only its servers, clients and interfaces must work with current.
	newest *build
)

// build is one version of Gabion. Each of its products is made when a test first needs it.
type build struct {
	name     string // also the version that the binary reports
	tree     release.Tree
	binary   lazy[string]
	probe    lazy[probe]
	packages lazy[[]*packages.Package]
}

// probe is the output of testdata/probe.go.
type probe struct {
	Root        surface.Command
	Descriptors []byte
}

type lazy[T any] func() (T, error)

func (l lazy[T]) get(t *testing.T) T {
	t.Helper()
	value, err := l()
	testkit.Check(t, err)
	return value
}

func TestMain(m *testing.M) {
	// The releases' snapshots need reflinks. Concurrent clusters can saturate the host's disk, and a
	// released server then treats its own disk as hung.
	loopdisk.MainOnXFS(loopdisk.InMemory, func() int {
		dir, err := os.MkdirTemp("", "gabion-compat-")
		if err == nil {
			defer os.RemoveAll(dir)
			err = prepare(dir)
		}
		if err != nil {
			fmt.Fprintln(os.Stderr, "compat:", err)
			return 1
		}
		return m.Run()
	})
}

func prepare(dir string) error {
	root, err := filepath.Abs("../..")
	if err != nil {
		return err
	}
	current = newBuild("current", release.Tree(root), dir)
	commits, err := release.ParseCommits(releaseList)
	if err != nil {
		return fmt.Errorf("releases.txt: %w", err)
	}
	for _, commit := range commits {
		tree, err := release.Extract(current.tree, commit, filepath.Join(dir, commit))
		if err != nil {
			return err
		}
		releases = append(releases, newBuild(commit[:7], tree, dir))
	}
	newest = releases[len(releases)-1]
	return nil
}

// loadPackages parses and type-checks every package of a tree's main module, without tests.
func loadPackages(tree release.Tree) ([]*packages.Package, error) {
	config := &packages.Config{Mode: packages.LoadSyntax, Dir: string(tree), Env: release.Environment(), BuildFlags: []string{"-trimpath", "-buildvcs=false"}}
	loaded, err := packages.Load(config, "./...")
	for _, p := range loaded {
		for _, problem := range p.Errors {
			err = errors.Join(err, problem)
		}
	}
	return loaded, err
}

func newBuild(name string, tree release.Tree, dir string) *build {
	binary := filepath.Join(dir, "gabion-"+name)
	b := &build{name: name, tree: tree}
	b.binary = sync.OnceValues(func() (string, error) {
		return binary, tree.BuildWith(binary, name, current.tree.Path("test/compat/testdata/probe.go"))
	})
	b.packages = sync.OnceValues(func() ([]*packages.Package, error) { return loadPackages(tree) })
	b.probe = sync.OnceValues(func() (p probe, err error) {
		if _, err := b.binary(); err != nil {
			return p, err
		}
		cmd := exec.Command(binary, "__complete", "--compat-probe", "")
		cmd.Env, cmd.Stderr = []string{}, os.Stderr // the environment can change defaults
		out, err := cmd.Output()
		if err != nil {
			return p, fmt.Errorf("probing %s: %w", name, err)
		}
		err = json.Unmarshal(out, &p)
		return p, err
	})
	return b
}

// under returns the build's packages in or below the given directories.
func (b *build) under(t *testing.T, dirs ...string) []*packages.Package {
	return slices.DeleteFunc(slices.Clone(b.packages.get(t)), func(p *packages.Package) bool {
		return !slices.ContainsFunc(dirs, func(dir string) bool { return strings.HasPrefix(p.PkgPath+"/", module+"/"+dir+"/") })
	})
}

// product returns the build's packages without tests and benchmarks, wherever the build has them.
func (b *build) product(t *testing.T) []*packages.Package {
	others := b.under(t, "test", "bench")
	return slices.DeleteFunc(slices.Clone(b.packages.get(t)), func(p *packages.Package) bool {
		return slices.Contains(others, p) || strings.Contains(p.PkgPath, "/testkit") || strings.HasSuffix(p.PkgPath, "test")
	})
}

// hasLevel11 is quicker than featureLevel, which type-checks the build.
func (b *build) hasLevel11(t *testing.T) bool { return !b.lacks(t, "node readmit") }

func (b *build) hasLevel12(t *testing.T) bool { return !b.lacks(t, "volume assign") }

// level10Release returns the last release without feature level 11.
func level10Release(t *testing.T) *build { return lastWithout(t, (*build).hasLevel11) }

// level11Release returns the last release without feature level 12.
func level11Release(t *testing.T) *build { return lastWithout(t, (*build).hasLevel12) }

func lastWithout(t *testing.T, has func(*build, *testing.T) bool) *build {
	for _, released := range slices.Backward(releases) {
		if !has(released, t) {
			return released
		}
	}
	t.Fatal("releases.txt has no release without the feature")
	return nil
}

// inParallel runs a test that starts servers for each of some releases. Such tests spend much time
// waiting.
func inParallel(t *testing.T, builds []*build, test func(t *testing.T, released *build)) {
	t.Parallel()
	for _, released := range builds {
		t.Run(released.name, func(t *testing.T) {
			released.binary.get(t) // first, so that no compiler competes with a running cluster
			current.binary.get(t)
			t.Parallel()
			test(t, released)
		})
	}
}

func eachReleaseInParallel(t *testing.T, test func(t *testing.T, released *build)) {
	inParallel(t, releases, test)
}

// oldReleases returns the releases that upgrade only after a full stop.
func oldReleases() []*build { return releases[:len(releases)-1] }

// report fails the test for each break that accepted.txt does not list.
func report(t *testing.T, breaks []string) {
	t.Helper()
	for _, b := range breaks {
		if slices.ContainsFunc(release.Entries(acceptedList), func(prefix string) bool { return strings.HasPrefix(b, prefix) }) {
			t.Log("accepted:", b)
		} else {
			t.Error(b)
		}
	}
}

// compare reports the breaks between two surfaces. The released one must contain the examples, so
// that an extraction that finds nothing cannot pass.
func compare(t *testing.T, released, now surface.Surface, examples ...string) {
	t.Helper()
	for _, example := range examples {
		if _, ok := released[example]; !ok {
			t.Errorf("the check itself is broken: it did not find %q in the release", example)
		}
	}
	t.Logf("%d released elements", len(released))
	report(t, surface.Breaks(released, now))
}
