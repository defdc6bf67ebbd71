package podnet_test

import (
	"archive/tar"
	"bytes"
	"context"
	"embed"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"

	"github.com/gabion-storage/gabion/deploy"
	"github.com/gabion-storage/gabion/internal/testkit/release"
	"github.com/gabion-storage/gabion/test/kube/lab"
	"github.com/gabion-storage/gabion/test/kube/vm"
)

// The images that the nodes have.
const (
	repository = "localhost/gabion-node"
	released   = "released" // the tag of the newest release, and the version that its binary reports
	current    = "current"  // the tag of this checkout
)

//go:embed files
var files embed.FS

// setup is what the test prepares before it enters its own namespaces.
type setup struct {
	Dir               string // files, image archives, the gabion binary and each node's directory
	Programs, Runtime string
	Helm, Kubectl     lab.Tool
	Release           release.Tree
	Cgroups           []string // the parents of the nodes' cgroups, one in each hierarchy
	Guest             *vm.Machine
}

func (s *setup) path(name string) string { return filepath.Join(s.Dir, name) }

// build prepares the programs, the images and the guest, which may need the internet.
func (s *setup) build(ctx context.Context) (err error) {
	if s.Helm, err = lab.Helm(); err != nil {
		return err
	}
	if s.Kubectl, err = lab.Kubectl(); err != nil {
		return err
	}
	if err := s.buildRelease(); err != nil {
		return err
	}
	if s.Programs, err = lab.Programs(); err != nil {
		return err
	}
	if s.Runtime, err = lab.Runtime(); err != nil {
		return err
	}
	if err := errors.Join(os.CopyFS(s.Dir, files), s.writePlaceholder()); err != nil {
		return err
	}
	if err := s.exportImages(ctx); err != nil {
		return err
	}
	s.Guest, err = vm.NewMachine(ctx, s.Dir, vm.Programs{
		Kube: filepath.Join(s.Programs, "kube"), Runtime: s.Runtime, Gabion: s.path("gabion"),
		More: []string{s.path("image.ext4"), s.path("gabion-released"), s.path("placeholder.tar"), s.path("files/prepare.sh")},
	})
	return err
}

// buildRelease extracts the newest release from git history, and builds its binary.
func (s *setup) buildRelease() error {
	checkout := release.Tree(lab.Repository())
	commit, err := release.Newest(checkout)
	if err != nil {
		return err
	}
	fmt.Printf("the release is %.8s\n", commit)
	if s.Release, err = release.Extract(checkout, commit, s.path("release")); err != nil {
		return err
	}
	return s.Release.Build(s.path("gabion-released"), released)
}

func (s *setup) exportImages(ctx context.Context) error {
	manifests, _, err := deploy.Render("")
	if err != nil {
		return err
	}
	sidecars := regexp.MustCompile(`[^\s"]+/sig-storage/[^\s"]+`).FindAllString(manifests, -1)
	args := []string{"files/images.sh", os.Getenv(imageVariable), s.path("gabion-released"), s.Programs}
	images := exec.CommandContext(ctx, "sh", append(args, sidecars...)...)
	images.Dir = s.Dir
	if out, err := images.CombinedOutput(); err != nil {
		return fmt.Errorf("exporting the images: %w: %s", err, out)
	}
	return nil
}

// writePlaceholder writes the guest's image of the release. prepare.sh finds its layer by the one
// file in it.
func (s *setup) writePlaceholder() error {
	var layer bytes.Buffer
	w := tar.NewWriter(&layer)
	if err := errors.Join(w.WriteHeader(&tar.Header{Name: "placeholder"}), w.Close()); err != nil {
		return err
	}
	return vm.WriteImages(s.path("placeholder.tar"), []vm.ImageSpec{{Names: []string{repository + ":" + released}, Layer: layer.Bytes()}})
}
