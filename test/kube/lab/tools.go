package lab

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/gabion-storage/gabion/test/cluster"
)

// Tool is the path of a program with which an operator manages Kubernetes.
type Tool string

// Helm returns the real helm: see findTool.
func Helm() (Tool, error) { return findTool("helm", "kubernetes-helm") }

// Kubectl returns the real kubectl: see findTool.
func Kubectl() (Tool, error) { return findTool("kubectl", "kubernetes-client") }

// findTool takes a program from PATH, or installs it from conda-forge. The first call on a host may
// need the network, so call it before entering a network namespace.
func findTool(program, pkg string) (Tool, error) {
	cmd := exec.Command(filepath.Join(Repository(), ".ci/conda"), program, pkg)
	cmd.Stderr = os.Stderr
	path, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("finding %s: %w", program, err)
	}
	return Tool(strings.TrimSpace(string(path))), nil
}

// Repository is the top directory of the checkout.
func Repository() string { return filepath.Join(Root(), "../..") }

// Operate runs a tool against this control plane as its administrator, in the top directory of the
// checkout. It returns the standard output; an error includes the standard error. The tool sees
// none of the user's settings, which could point it to another cluster.
func (c *ControlPlane) Operate(ctx context.Context, tool Tool, args ...string) (string, error) {
	kubeconfig, err := c.AdminKubeconfig()
	if err != nil {
		return "", err
	}
	return c.operate(ctx, kubeconfig, tool, append([]string{"--kubeconfig=" + kubeconfig}, args...)...)
}

// Shell is Operate for a bash script, which can use kubectl and its plugin gabion.
func (c *ControlPlane) Shell(ctx context.Context, script string) (string, error) {
	kubeconfig, err := c.AdminKubeconfig()
	if _, missing := os.Stat(c.path("bin")); err == nil && missing != nil {
		err = c.installPlugin()
	}
	if err != nil {
		return "", err
	}
	return c.operate(ctx, kubeconfig, "bash", "-c", script)
}

func (c *ControlPlane) installPlugin() error {
	kubectl, err := Kubectl()
	if err != nil {
		return err
	}
	binary, err := cluster.Binary(c.dir)
	if err == nil {
		binary, err = filepath.Abs(binary)
	}
	if err != nil {
		return err
	}
	return errors.Join(os.Mkdir(c.path("bin"), 0o700),
		os.Symlink(string(kubectl), c.path("bin/kubectl")), os.Symlink(binary, c.path("bin/kubectl-gabion")))
}

func (c *ControlPlane) operate(ctx context.Context, kubeconfig string, tool Tool, args ...string) (string, error) {
	var diagnostics bytes.Buffer
	cmd := exec.CommandContext(ctx, string(tool), args...)
	cmd.Dir, cmd.Stderr = Repository(), &diagnostics
	cmd.Env = []string{"PATH=" + c.path("bin") + ":" + os.Getenv("PATH"), "HOME=" + c.path("home"), "KUBECONFIG=" + kubeconfig}
	out, err := cmd.Output()
	if err != nil {
		err = fmt.Errorf("%s %s: %w: %s", filepath.Base(string(tool)), strings.Join(args, " "), err, &diagnostics)
	}
	return string(out), err
}
