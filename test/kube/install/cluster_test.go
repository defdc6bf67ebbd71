package install

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/kube/internal/nodelab"
	"github.com/gabion-storage/gabion/test/kube/lab"
)

// The names of a guest's first and second further disk. The chart's values list only the first.
const (
	listedDevice   = "/dev/ubdd"
	unlistedDevice = "/dev/ubde"
)

const diskSize = 16 << 30 // sparse

// cluster is Kubernetes on three nodes without racks, each with two blank disks.
type cluster struct {
	*testing.T
	lab   *nodelab.Lab
	tools map[string]lab.Tool
	nodes []node
	began time.Time
}

type node struct {
	name        string
	disk, spare string // files; Gabion gets the first
}

// newCluster returns when all nodes are ready.
func newCluster(t *testing.T) *cluster {
	if os.Getenv(imageVariable) == "" {
		t.Skip("run make firstrun")
	}
	c := &cluster{T: t, began: time.Now()}
	var err error
	c.tools, err = findTools()
	testkit.Check(t, err)
	dir := t.TempDir()
	c.lab, err = nodelab.StartEmpty(t.Context(), lab.Options{Grace: 5 * time.Minute})
	t.Cleanup(func() {
		if t.Failed() {
			c.report()
		}
		c.lab.Close()
	})
	testkit.Check(t, err)
	testkit.Check(t, c.lab.RoutePods())
	for i, name := range []string{"n1", "n2", "n3"} {
		n := node{name: name, disk: filepath.Join(dir, name+"-disk"), spare: filepath.Join(dir, name+"-spare")}
		for _, file := range []string{n.disk, n.spare} {
			testkit.Check(t, errors.Join(os.WriteFile(file, nil, 0o600), os.Truncate(file, diskSize)))
		}
		c.nodes = append(c.nodes, n)
		c.boot(i, n.disk, n.spare)
	}
	c.waitForNodes(nil)
	return c
}

func (c *cluster) boot(number int, disks ...string) {
	testkit.Check(c, c.lab.Boot(c.Context(), nodelab.Node{Name: c.nodes[number].name, Number: number, KeepData: true, Disks: disks}))
}

// waitForNodes waits until all nodes are ready in a boot that is not among the given ones, and
// returns the ids of these boots.
func (c *cluster) waitForNodes(earlier []string) (boots []string) {
	c.Helper()
	c.until("the nodes are ready", func(ctx context.Context) error {
		boots = nil
		for _, n := range c.nodes {
			object, err := c.lab.Client.CoreV1().Nodes().Get(ctx, n.name, metav1.GetOptions{})
			if err != nil {
				return err
			}
			boot := object.Status.NodeInfo.BootID
			if !nodelab.Ready(object) || slices.Contains(earlier, boot) {
				return fmt.Errorf("%s is in boot %s with %+v", n.name, boot, object.Status.Conditions)
			}
			boots = append(boots, boot)
		}
		return nil
	})
	return boots
}

// powerOff kills all guests, and waits until they have released their disks.
func (c *cluster) powerOff() {
	for _, n := range c.nodes {
		c.lab.Machines[n.name].Stop()
	}
	for _, n := range c.nodes {
		f, err := os.OpenFile(n.disk, os.O_RDWR, 0)
		testkit.Check(c, err)
		testkit.Check(c, errors.Join(unix.FcntlFlock(f.Fd(), unix.F_SETLKW, &unix.Flock_t{Type: unix.F_WRLCK}), f.Close()))
	}
	c.done("all nodes are off")
}

// written reports whether anything has ever been written to a disk.
func (c *cluster) written(disk string) bool {
	f, err := os.Open(disk)
	testkit.Check(c, err)
	defer f.Close()
	if _, err = f.Seek(0, unix.SEEK_DATA); errors.Is(err, unix.ENXIO) {
		return false
	}
	testkit.Check(c, err)
	return true
}

// done logs that a step is complete.
func (c *cluster) done(what string) { fmt.Printf("%6.1f s %s\n", time.Since(c.began).Seconds(), what) }

// until waits until a check returns no error. It polls slowly, because checks start processes.
func (c *cluster) until(what string, check func(context.Context) error) {
	c.Helper()
	poll := time.NewTicker(3 * time.Second)
	defer poll.Stop()
	err := lab.Until(c.Context(), nodelab.Timeout, func(ctx context.Context) error {
		<-poll.C
		return check(ctx)
	})
	if err != nil {
		c.Fatalf("waiting until %s: %v", what, err)
	}
	c.done(what)
}

// run runs a command of helm or kubectl.
func (c *cluster) run(ctx context.Context, words ...string) (string, error) {
	return c.lab.Operate(ctx, c.tools[words[0]], words[1:]...)
}

// gabion runs the CLI through the kubectl plugin, as the manual does.
func (c *cluster) gabion(ctx context.Context, args string) (string, error) {
	return c.lab.Shell(ctx, "kubectl gabion "+args)
}

// servers lists the server pods.
func (c *cluster) servers() []corev1.Pod {
	list, err := c.lab.Client.CoreV1().Pods(lab.Namespace).List(c.Context(), metav1.ListOptions{LabelSelector: "app.kubernetes.io/component=server"})
	testkit.Check(c, err)
	return list.Items
}

// report prints the lab's report and the end of each container's log.
func (c *cluster) report() {
	c.lab.Report(os.Stdout, lab.Namespace, metav1.NamespaceDefault)
	if len(c.lab.Machines) == 0 {
		return
	}
	c.lab.ReportNodes(os.Stdout)
	ctx, cancel := context.WithTimeout(context.Background(), 2*lab.Timeout)
	defer cancel()
	out, err := c.run(ctx, strings.Fields("kubectl -n gabion logs -l app.kubernetes.io/component --all-containers --prefix --ignore-errors --tail=40")...)
	fmt.Printf("--- the ends of the logs of Gabion's pods (%v)\n%s", err, out)
}
