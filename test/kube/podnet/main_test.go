package podnet_test

import (
	"context"
	"embed"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"regexp"
	"syscall"
	"testing"

	"github.com/gabion-storage/gabion/deploy"
	"github.com/gabion-storage/gabion/test/kube/lab"
	"github.com/gabion-storage/gabion/test/kube/vm"
)

const (
	imageVariable = "GABION_PODNET_IMAGE" // the image in buildah's storage; without it, the test skips
	setupVariable = "GABION_PODNET_SETUP" // a setup as JSON, once the test is in its own namespaces
)

//go:embed files
var files embed.FS

// setup is what the test prepares before it enters its own namespaces.
type setup struct {
	Dir               string // files, image archives, the gabion binary and each node's directory
	Programs, Runtime string
	Cgroups           []string // the parents of the nodes' cgroups, one in each hierarchy
	Guest             *vm.Machine
}

func TestMain(m *testing.M) {
	if os.Getenv(imageVariable) == "" || os.Getenv(setupVariable) != "" {
		os.Exit(m.Run())
	}
	if err := enter(); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// enter reruns the test in new network, mount and PID namespaces. When it ends, the kernel removes
// its processes, mounts and interfaces, and enter removes its files and cgroups.
func enter() (err error) {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGQUIT)
	defer stop()
	if _, err := os.Stat("/usr/lib/cni/bridge"); err != nil {
		return fmt.Errorf("run make setup as root: %w", err)
	}
	var s setup
	if s.Dir, err = os.MkdirTemp("", "gabion-podnet-"); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, removeCgroups(s.Cgroups), os.RemoveAll(s.Dir)) }()
	if s.Cgroups, err = makeCgroups(filepath.Base(s.Dir)); err != nil {
		return err
	}
	if err := s.build(ctx); err != nil {
		return err
	}
	description, err := json.Marshal(s)
	if err != nil {
		return err
	}
	again := exec.CommandContext(ctx, "unshare", append([]string{"--net", "--pid", "--mount-proc", "--kill-child"}, os.Args...)...)
	again.Stdout, again.Stderr = os.Stdout, os.Stderr
	again.Env = append(os.Environ(), setupVariable+"="+string(description), "TMPDIR="+s.Dir)
	again.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return again.Run()
}

// build prepares the programs, the images and the guest, which may need the internet.
func (s *setup) build(ctx context.Context) (err error) {
	if s.Programs, err = lab.Programs(); err != nil {
		return err
	}
	if s.Runtime, err = lab.Runtime(); err != nil {
		return err
	}
	if err := os.CopyFS(s.Dir, files); err != nil {
		return err
	}
	manifests, _, err := deploy.Render("")
	if err != nil {
		return err
	}
	sidecars := regexp.MustCompile(`\S+/sig-storage/\S+`).FindAllString(manifests, -1)
	images := exec.CommandContext(ctx, "sh", append([]string{"files/images.sh", os.Getenv(imageVariable), s.Programs}, sidecars...)...)
	images.Dir = s.Dir
	if out, err := images.CombinedOutput(); err != nil {
		return fmt.Errorf("exporting the images: %w: %s", err, out)
	}
	s.Guest, err = vm.NewMachine(ctx, s.Dir, vm.Programs{
		Kube: filepath.Join(s.Programs, "kube"), Runtime: s.Runtime, Gabion: filepath.Join(s.Dir, "gabion"),
		More: []string{filepath.Join(s.Dir, "image.ext4"), filepath.Join(s.Dir, "files/prepare.sh")},
	})
	return err
}
