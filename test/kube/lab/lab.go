package lab

import (
	"context"
	"os"
	"path/filepath"
	"time"

	"github.com/kubernetes-csi/external-snapshotter/client/v8/clientset/versioned"

	"github.com/gabion-storage/gabion/test/cluster"
)

// Options say what a lab consists of.
type Options struct {
	Racks []string      // one server each
	Grace time.Duration // a node is NotReady after this long without a heartbeat
	// Address is a local address, on a private network, at which other hosts reach the servers. It
	// is empty if none need to.
	Address string
	Fence   time.Duration // a node is fenced when it was NotReady for so long; 0: never
	Values  string        // of the chart, as YAML, beside servers, server and controller

	FeatureGates string // of the control plane, as --feature-gates takes them
}

// Lab is a control plane with the CSI driver installed, backed by a Gabion cluster.
type Lab struct {
	*ControlPlane
	*Cluster
	Driver  *Driver // runs
	Standby *Driver // is the controller's second pod, and does not run

	Snapshots *versioned.Clientset // their kinds, of an administrator
	options   Options
	dir       string
	more      []*Process
}

// StartEmpty starts only the control plane, for a test that installs the chart itself. Close ends
// it, also after an error.
func StartEmpty(ctx context.Context, o Options) (l *Lab, err error) {
	l = &Lab{options: o}
	if l.dir, err = os.MkdirTemp("", "gabion-kube-"); err != nil {
		return l, err
	}
	programs, err := Programs()
	if err != nil {
		return l, err
	}
	l.ControlPlane, err = startControlPlane(ctx, l.dir, programs, o)
	return l, err
}

// Start starts everything. Close ends it, also after an error.
func Start(ctx context.Context, o Options) (l *Lab, err error) {
	if l, err = StartEmpty(ctx, o); err != nil {
		return l, err
	}
	programs, err := Programs()
	if err != nil {
		return l, err
	}
	binary, err := cluster.Binary(l.dir)
	if err != nil {
		return l, err
	}
	if binary, err = filepath.Abs(binary); err != nil {
		return l, err
	}
	if err := l.startSnapshots(ctx, programs); err != nil {
		return l, err
	}
	return l, l.startGabion(ctx, binary)
}

// startGabion installs the chart, and starts the servers and one pod of the controller.
func (l *Lab) startGabion(ctx context.Context, binary string) error {
	programs, err := Programs()
	if err != nil {
		return err
	}
	if err := l.install(ctx, binary, l.options); err != nil {
		return err
	}
	drivers, err := l.controllers(ctx, programs)
	if err != nil {
		return err
	}
	l.Driver, l.Standby = drivers[0], drivers[1]
	l.Driver.Start()
	return nil
}

// Run starts one more program. It appears in reports like the others, and ends with the lab.
func (l *Lab) Run(name string, line ...string) *Process {
	p := newProcess(l.dir, name, line...)
	p.Start()
	l.more = append(l.more, p)
	return p
}

// Close ends all that Start has started, and removes what it left.
func (l *Lab) Close() {
	for _, p := range l.more {
		p.Stop()
	}
	for _, d := range []*Driver{l.Driver, l.Standby} {
		if d != nil {
			d.Stop()
		}
	}
	if l.Cluster != nil {
		l.Cluster.stop()
	}
	if l.ControlPlane != nil {
		l.ControlPlane.stop()
	}
	_ = os.RemoveAll(l.dir)
}
