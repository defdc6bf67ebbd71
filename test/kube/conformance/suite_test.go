package conformance

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/kube/internal/nodelab"
	"github.com/gabion-storage/gabion/test/kube/lab"
)

var (
	reportDir = flag.String("report", "", "absolute path of a directory for Ginkgo's JSON reports; without it, the suite does not run")
	focus     = flag.String("focus", "", "run only the tests whose names match this regular expression")
	processes = flag.Int("processes", 12, "how many tests run at once")
)

func TestMain(m *testing.M) {
	if flag.Parse(); *reportDir == "" {
		os.Exit(m.Run())
	}
	nodelab.Main(newMachine, func() (int, error) { return m.Run(), nil })
}

func TestExternalStorageSuite(t *testing.T) {
	if *reportDir == "" {
		t.Skip("run make conformance")
	}
	l := startLab(t)
	var populator sync.WaitGroup
	populator.Go(func() { runPopulator(t, l.Client) })
	t.Cleanup(populator.Wait)

	kubeconfig, err := l.AdminKubeconfig()
	testkit.Check(t, err)
	applyFile(t, kubeconfig, "smallest-claim.yaml")
	var results []result
	for _, p := range append(slices.Clone(variants), mainPass) {
		some, err := p.run(t.Context(), t.TempDir(), kubeconfig)
		if results = append(results, some...); err != nil {
			t.Errorf("pass %s: %v", p.name, err)
		}
	}
	summary, err := summarize(results, *focus != "")
	fmt.Print(summary)
	testkit.Check(t, err)
	testkit.Check(t, lab.Until(t.Context(), nodelab.Timeout, func(ctx context.Context) error { return nothingLeft(ctx, l) }))
}

// applyFile creates the objects in a file of this directory.
func applyFile(t *testing.T, kubeconfig, name string) {
	programs, err := lab.SuitePrograms()
	testkit.Check(t, err)
	file := filepath.Join(lab.Root(), "conformance", name)
	kubectl := exec.CommandContext(t.Context(), filepath.Join(programs, "kubectl"), "--kubeconfig", kubeconfig, "--cache-dir", t.TempDir(), "apply", "-f", file)
	if out, err := kubectl.CombinedOutput(); err != nil {
		t.Fatalf("applying %s: %v\n%s", name, err, out)
	}
}

// startLab starts the smallest cluster in which no test is skipped for its layout: two nodes in one
// rack, and one in another. The volume limit is low, because a test fills a node up to it.
func startLab(t *testing.T) *nodelab.Lab {
	began := time.Now()
	l, err := nodelab.Start(t.Context(), lab.Options{
		Grace: 5 * time.Minute, Values: "node: {maxVolumes: 10}\nnfs: {enabled: true}\n", FeatureGates: "SELinuxMount=true",
	}, "r1", "r1", "r2")
	t.Cleanup(func() {
		if t.Failed() {
			l.Report(os.Stdout, lab.Namespace)
			l.ReportNodes(os.Stdout)
		}
		l.Close()
	})
	testkit.Check(t, err)
	for node := range l.Machines {
		testkit.Check(t, l.WaitReady(t.Context(), node))
	}
	fmt.Printf("the lab is ready after %.0f s\n", time.Since(began).Seconds())
	return l
}

// nothingLeft checks that the cluster has no volume that Kubernetes has forgotten, and that no node
// plugin was restarted.
func nothingLeft(ctx context.Context, l *nodelab.Lab) error {
	known, err := l.Client.CoreV1().PersistentVolumes().List(ctx, metav1.ListOptions{})
	if err != nil {
		return err
	}
	stored, err := l.API.ListVolumes(ctx, &metapb.ListVolumesRequest{})
	if err != nil {
		return err
	}
	if len(stored.GetVolumes()) != len(known.Items) {
		return fmt.Errorf("there are %d PersistentVolumes, but these volumes: %v", len(known.Items), stored.GetVolumes())
	}
	for node := range l.Machines {
		plugin, err := l.Plugin(ctx, node)
		if err != nil {
			return err
		}
		if plugin.Status.ContainerStatuses[0].RestartCount > 0 {
			return errors.New("the node plugin was restarted on " + node)
		}
	}
	return nil
}
