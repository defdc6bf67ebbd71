package conformance

import (
	"archive/tar"
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/gabion-storage/gabion/test/kube/lab"
	"github.com/gabion-storage/gabion/test/kube/vm"
	"github.com/gabion-storage/gabion/test/vm/host"
)

// The names of the suite's images: see k8s.io/kubernetes/test/utils/image. The nodes have local
// images under these names, and cannot reach a registry.
const (
	registry     = "localhost/e2e"
	busyboxImage = registry + "/busybox:1.37.0-1"
	agnhostImage = registry + "/agnhost:2.63.0"
	nginxImage   = registry + "/nginx:1.15-4" // only its shell runs
	gnuImage     = registry + "/glibc-dns-testing:2.0.0"
)

// newMachine adds the suite's images, a CNI plugin and SELinux to the nodes.
func newMachine(ctx context.Context, dir string, p vm.Programs) (*vm.Machine, error) {
	images, gnu, policy := filepath.Join(dir, "suite.tar"), filepath.Join(dir, "gnu-image"), filepath.Join(dir, "selinux.policy")
	if err := errors.Join(writeImages(ctx, images), os.WriteFile(gnu, []byte(gnuImage), 0o600)); err != nil {
		return nil, err
	}
	compile := exec.CommandContext(ctx, "secilc", "--policyvers=31", "--output="+policy, "--filecontext="+os.DevNull, "files/selinux.cil")
	if out, err := compile.CombinedOutput(); err != nil {
		return nil, fmt.Errorf("compiling the SELinux policy (run make setup): %w: %s", err, out)
	}
	p.More = []string{images, gnu, policy, "files/prepare.sh", "files/cni.sh"}
	return vm.NewUserModeMachine(ctx, dir, p)
}

// writeImages writes the archive of the images that are based on BusyBox.
func writeImages(ctx context.Context, path string) error {
	programs, err := lab.SuitePrograms()
	if err != nil {
		return err
	}
	busybox, err := host.PrepareBusybox(ctx, "", os.Stderr)
	if err != nil {
		return err
	}
	applets, err := exec.CommandContext(ctx, busybox, "--list").Output()
	if err != nil {
		return fmt.Errorf("listing the commands of BusyBox: %w", err)
	}
	layer, err := layerOf(map[string]string{"bin/busybox": busybox, "agnhost": filepath.Join(programs, "agnhost")}, strings.Fields(string(applets)))
	if err != nil {
		return err
	}
	return vm.WriteImages(path, []vm.ImageSpec{
		{Names: []string{busyboxImage, nginxImage}, Cmd: []string{"sh"}, Layer: layer},
		{Names: []string{agnhostImage}, Entrypoint: []string{"/agnhost"}, Cmd: []string{"pause"}, Layer: layer},
	})
}

// layerOf returns a tar archive with programs of this host, and a link to BusyBox for each applet.
func layerOf(programs map[string]string, applets []string) ([]byte, error) {
	var layer bytes.Buffer
	w := tar.NewWriter(&layer)
	headers := []tar.Header{{Typeflag: tar.TypeDir, Name: "bin/", Mode: 0o755}, {Typeflag: tar.TypeDir, Name: "tmp/", Mode: 0o1777}}
	for _, applet := range applets {
		if applet != "busybox" {
			headers = append(headers, tar.Header{Typeflag: tar.TypeSymlink, Name: "bin/" + applet, Linkname: "busybox"})
		}
	}
	for _, h := range headers {
		if err := w.WriteHeader(&h); err != nil {
			return nil, err
		}
	}
	for name, source := range programs {
		content, err := os.ReadFile(source)
		if err != nil {
			return nil, err
		}
		if err := w.WriteHeader(&tar.Header{Name: name, Mode: 0o755, Size: int64(len(content))}); err != nil {
			return nil, err
		}
		if _, err := w.Write(content); err != nil {
			return nil, err
		}
	}
	err := w.Close()
	return layer.Bytes(), err
}
