package host

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/gabion-storage/gabion/internal/testkit/release"
)

// CPU is the model of the guests' processors unless a machine says otherwise, as the emulator names
// it.
const CPU = "Nehalem,+rdrand,+rdtscp"

// Prepare returns the root image and the kernels of some series, fetched and built if the cache
// lacks them: see OpenCache. Only this has to wait for other runs.
func Prepare(ctx context.Context, dir string, out io.Writer, series ...string) (root string, kernels []*Kernel, err error) {
	return prepare(ctx, dir, out, (*Cache).RootImage, series...)
}

func prepare(ctx context.Context, dir string, out io.Writer, image func(*Cache, context.Context) (string, error), series ...string) (root string, kernels []*Kernel, err error) {
	cache, err := OpenCache(dir, out)
	if err != nil {
		return "", nil, err
	}
	defer func() { _ = cache.Close() }()
	if root, err = image(cache, ctx); err != nil {
		return "", nil, err
	}
	for _, s := range series {
		k, err := cache.FetchKernel(ctx, s)
		if err != nil {
			return "", nil, err
		}
		kernels = append(kernels, k)
	}
	return root, kernels, nil
}

// Build builds a package of this source tree as a static binary, which runs in a guest.
func Build(ctx context.Context, binary, pkg string) error {
	return BuildFor(ctx, amd64.arch, binary, pkg)
}

// BuildFor is Build for any architecture.
func BuildFor(ctx context.Context, arch, binary, pkg string) error {
	return build(ctx, arch, pkg, "build", "-trimpath", "-ldflags=-s -w", "-o", binary, pkg)
}

// BuildTest is Build for the tests of a package.
func BuildTest(ctx context.Context, binary, pkg string) error {
	return build(ctx, amd64.arch, pkg, "test", "-c", "-trimpath", "-ldflags=-s -w", "-o", binary, pkg)
}

// BuildRelease builds the gabion binary of the newest release from the repository's history. Beside
// it, with the suffix -impatient, it builds that of the last release without patient devices.
func BuildRelease(ctx context.Context, binary string) error {
	root, err := sourceTree(ctx)
	if err != nil {
		return err
	}
	newest, err := release.Newest(release.Tree(root))
	if err != nil {
		return err
	}
	impatient, err := release.Before(release.Tree(root), "nbd/kernel/timeouts.go")
	if err != nil {
		return err
	}
	return errors.Join(buildCommit(ctx, root, newest, binary), buildCommit(ctx, root, impatient, binary+"-impatient"))
}

func buildCommit(ctx context.Context, root, commit, binary string) error {
	tree, err := os.MkdirTemp("", "gabion-release-")
	if err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(tree) }()
	if _, err := release.Extract(release.Tree(root), commit, tree); err != nil {
		return err
	}
	return build(ctx, amd64.arch, "the release", "build", "-C", tree, "-trimpath", "-buildvcs=false", "-ldflags=-s -w", "-o", binary, "./cmd/gabion")
}

// sourceTree returns the directory of this module, also to the modules that import it.
func sourceTree(ctx context.Context) (string, error) {
	dir, err := output(ctx, "", "go", "list", "-m", "-f", "{{.Dir}}", "github.com/gabion-storage/gabion")
	return strings.TrimSpace(dir), err
}

func build(ctx context.Context, arch, pkg string, args ...string) error {
	root, err := sourceTree(ctx)
	if err != nil {
		return err
	}
	cmd := exec.CommandContext(ctx, "go", args...)
	cmd.Dir, cmd.Stderr = root, os.Stderr
	cmd.Env = append(os.Environ(), "CGO_ENABLED=0", "GOARCH="+arch)
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("building %s: %w", pkg, err)
	}
	return nil
}

// NewMachine prepares in a directory the files that the guests of one kernel share. The first of
// the binaries is their init process; all are in /gabion/bin. The data disk is not made.
func NewMachine(ctx context.Context, dir, root string, k *Kernel, binaries ...string) (*Machine, error) {
	at := func(name string) string { return filepath.Join(dir, k.Release+"-"+name) }
	m := &Machine{
		Kernel: k, Root: root, Payload: at("payload.img"), Initrd: at("initrd"), Data: at("data.img"), Console: at("console.log"), CPU: CPU,
	}
	if err := WritePayload(ctx, m.Payload, k, binaries...); err != nil {
		return nil, err
	}
	return m, WriteInitrd(m.Initrd, k, binaries[0])
}
