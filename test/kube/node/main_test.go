package node_test

import (
	"context"
	"flag"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/gabion-storage/gabion/test/kube/internal/nodelab"
	"github.com/gabion-storage/gabion/test/kube/lab"
	"github.com/gabion-storage/gabion/test/kube/vm"
)

// there is the lab that all tests share, with its nodes. Each test has a namespace of its own.
var there *nodelab.Lab

// userMode selects the lab of the tests of shared file systems: three nodes that reach each other.
var userMode = flag.Bool("usermode", false, "run the nodes on User-mode Linux, for the tests that start with TestShared")

// systemd selects the lab of the tests of reboots: one node that is a whole system.
var systemd = flag.Bool("systemd", false, "run one node with systemd, for the tests that start with TestSystemd")

func TestMain(m *testing.M) {
	flag.Parse()
	if err := flag.Set("test.parallel", "8"); err != nil { // the parallel tests mostly wait
		panic(err)
	}
	machine := vm.NewMachine
	if *userMode {
		machine = vm.NewUserModeMachine
	} else if *systemd {
		machine = vm.NewSystemMachine
	}
	nodelab.Main(machine, func() (int, error) { return test(context.Background(), m) })
}

func test(ctx context.Context, m *testing.M) (code int, err error) {
	began := time.Now()
	// An emulated kubelet can miss its heartbeats, so only the tests of a lost node fence quickly.
	options, racks := lab.Options{Grace: 12 * time.Second, Fence: time.Hour, Values: encryptedClasses}, []string{"r1", "r2"}
	if *userMode { // Kubernetes takes minutes to notice a dead node here, so failover cannot rely on it
		options, racks = lab.Options{Grace: 5 * time.Minute, Values: encryptedClasses + "nfs: {enabled: true}\n"}, append(racks, "r3")
	} else if *systemd {
		options, racks = lab.Options{Grace: time.Hour, Fence: time.Hour, Values: encryptedClasses + "nfs: {enabled: true}\n"}, racks[:1]
	}
	there, err = nodelab.Start(ctx, options, racks...)
	defer func() { there.Close() }()
	if err == nil {
		err = there.WaitReady(ctx, "vm-a")
	}
	if err == nil {
		fmt.Printf("the lab is ready after %.0f s\n", time.Since(began).Seconds())
		code = m.Run()
		if err = emptied(ctx); err != nil {
			err = fmt.Errorf("something is left of the tests: %w", err)
		}
	}
	if err != nil {
		there.Report(os.Stderr, lab.Namespace)
		there.ReportNodes(os.Stderr)
	}
	return code, err
}

// emptied waits until nothing is left of the tests' namespaces, and none of their volumes.
func emptied(ctx context.Context) error {
	return lab.Until(ctx, nodelab.Timeout, func(ctx context.Context) error {
		volumes, err := there.Client.CoreV1().PersistentVolumes().List(ctx, metav1.ListOptions{})
		if err != nil {
			return err
		}
		for _, v := range volumes.Items {
			return fmt.Errorf("volume %s is %s", v.Name, v.Status.Phase)
		}
		namespaces, err := there.Client.CoreV1().Namespaces().List(ctx, metav1.ListOptions{})
		if err != nil {
			return err
		}
		for _, ns := range namespaces.Items {
			if strings.HasPrefix(ns.Name, prefix) {
				return fmt.Errorf("namespace %s is %s", ns.Name, ns.Status.Phase)
			}
		}
		return nil
	})
}
