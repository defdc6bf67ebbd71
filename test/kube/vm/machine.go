package vm

import (
	"context"
	"embed"
	"fmt"
	"os"
	"path/filepath"

	"github.com/gabion-storage/gabion/test/vm/host"
)

// The guests' own scripts and files, as opposed to third-party programs.
//
//go:embed guest
var guest embed.FS

// Debian's series of kernels that the nodes run.
const series = "6.1"

// Programs holds the absolute paths of the guests' programs: Kubernetes, the container runtime's
// directory, and Gabion.
type Programs struct {
	Kube, Runtime, Gabion string
	// More lists further files for /gabion/bin. A node sources the one named prepare.sh before it
	// starts its kubelet, to which it passes the shell variable flags.
	More []string
}

// Machine is what all nodes have in common.
type Machine struct{ *host.Machine }

// NewMachine prepares the nodes' boot files in a directory. The first call on a host takes minutes
// and needs the network.
func NewMachine(ctx context.Context, dir string, p Programs) (*Machine, error) {
	root, kernels, err := host.Prepare(ctx, "", os.Stderr, series)
	if err != nil {
		return nil, err
	}
	first := filepath.Join(dir, "init")
	if err := host.Build(ctx, first, "./test/vm/guest/init"); err != nil {
		return nil, err
	}
	images := filepath.Join(dir, "images.tar")
	if err := writeImages(images); err != nil {
		return nil, err
	}
	files := append([]string{first, images, p.Kube, p.Gabion}, p.More...)
	runtime, err := filepath.Glob(filepath.Join(p.Runtime, "*"))
	if err != nil {
		return nil, err
	}
	if err := os.CopyFS(dir, guest); err != nil {
		return nil, err
	}
	own, err := filepath.Glob(filepath.Join(dir, "guest", "*"))
	if err != nil {
		return nil, err
	}
	m, err := host.NewMachine(ctx, dir, root, kernels[0], append(append(files, runtime...), own...)...)
	return &Machine{m}, err
}

// Size of a node: a kubelet, a container runtime and our plugin take half of the memory, in MiB.
const (
	memory     = 2048
	processors = 2
)

// Node returns the command line of a node that reaches an API server at a port of this machine's
// loopback. The kubelet's port on this machine is forwarded to the node. Each boot of a node starts
// with empty state.
func (m *Machine) Node(ctx context.Context, name, rack string, api, kubelet int) ([]string, error) {
	own := *m.Machine
	own.Data = filepath.Join(filepath.Dir(m.Payload), name+".img")
	if err := host.WriteDataDisk(ctx, own.Data); err != nil {
		return nil, err
	}
	return own.Node(memory, processors, []int{kubelet}, fmt.Sprintf("exec sh /gabion/bin/node.sh %s %s 10.0.2.2:%d %d", name, rack, api, kubelet)), nil
}
