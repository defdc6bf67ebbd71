package podnet_test

import (
	"context"
	"fmt"
	"os"
	"slices"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/gabion-storage/gabion/test/kube/lab"
)

// diagnoses are the commands that explain a failure, by the component in which they run.
var diagnoses = map[string][]string{
	"server": {"gabion --timeout 5s status --all", "gabion --timeout 5s events"},
	"node":   {"dmesg | tail -n 60"},
}

// report prints the lab's report, the end of each container's log, and the diagnoses.
func (c *cluster) report() {
	c.lab.Report(os.Stdout, lab.Namespace, metav1.NamespaceDefault)
	if c.lab.ControlPlane == nil || c.lab.Client == nil {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), lab.Timeout)
	defer cancel()
	pods, err := c.lab.Client.CoreV1().Pods("").List(ctx, metav1.ListOptions{FieldSelector: "spec.nodeName!="})
	if err != nil {
		fmt.Println("no pods:", err)
		return
	}
	for _, p := range pods.Items {
		c.reportPod(&p)
	}
}

// reportPod has its own time limit, so that a node that hangs does not hide the others.
func (c *cluster) reportPod(p *corev1.Pod) {
	ctx, cancel := context.WithTimeout(context.Background(), lab.Timeout)
	defer cancel()
	for _, container := range slices.Concat(p.Spec.InitContainers, p.Spec.Containers) {
		text, err := c.log(ctx, p, container.Name, 60)
		fmt.Printf("--- the end of the log of %s/%s at %s on %s (%v)\n%s", p.Name, container.Name, p.Status.PodIP, p.Spec.NodeName, err, text)
	}
	for _, command := range diagnoses[p.Labels[componentLabel]] {
		text, err := c.exec(ctx, p, command)
		fmt.Printf("--- %s in %s (%v)\n%s", command, p.Name, err, text)
	}
}
