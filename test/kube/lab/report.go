package lab

import (
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// reportedLines is how much of each log a report has.
const reportedLines = 40

// Report writes diagnostics for a failure in the given namespaces: object states, events, and the
// tails of the logs.
func (l *Lab) Report(w io.Writer, namespaces ...string) {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	if l.ControlPlane == nil { // it never came to that
		namespaces = nil
	}
	for _, ns := range namespaces {
		l.reportObjects(ctx, w, ns)
		l.reportEvents(ctx, w, ns)
	}
	for _, p := range l.programs() {
		fmt.Fprintf(w, "--- the end of %s's log\n%s\n", p.Name, tail(p.Log()))
	}
	if l.Cluster != nil {
		for _, s := range l.Servers {
			fmt.Fprintf(w, "--- the end of %s's log\n%s\n", s.Node, tail(s.Log()))
		}
	}
}

func (l *Lab) programs() []*Process {
	var all []*Process
	if l.ControlPlane != nil {
		all = append(all, l.ControlPlane.processes...)
	}
	for _, d := range []*Driver{l.Driver, l.Standby} {
		if d != nil {
			all = append(all, d.processes()...)
		}
	}
	return append(all, l.more...)
}

func tail(log string) string {
	lines := strings.Split(strings.TrimSpace(log), "\n")
	return strings.Join(lines[max(0, len(lines)-reportedLines):], "\n")
}

func (l *Lab) reportObjects(ctx context.Context, w io.Writer, ns string) {
	if pods, err := l.Client.CoreV1().Pods(ns).List(ctx, metav1.ListOptions{}); err == nil {
		for _, p := range pods.Items {
			fmt.Fprintf(w, "pod %s: %s on %q\n", p.Name, p.Status.Phase, p.Spec.NodeName)
			for _, c := range p.Status.Conditions {
				if c.Status != corev1.ConditionTrue {
					fmt.Fprintf(w, "    not %s: %s %s\n", c.Type, c.Reason, c.Message)
				}
			}
		}
	}
	if claims, err := l.Client.CoreV1().PersistentVolumeClaims(ns).List(ctx, metav1.ListOptions{}); err == nil {
		for _, c := range claims.Items {
			fmt.Fprintf(w, "claim %s: %s to %q, %v\n", c.Name, c.Status.Phase, c.Spec.VolumeName, c.Status.Conditions)
		}
	}
	volumes, err := l.Client.CoreV1().PersistentVolumes().List(ctx, metav1.ListOptions{})
	if err != nil {
		return
	}
	for _, v := range volumes.Items {
		if v.Spec.ClaimRef != nil && v.Spec.ClaimRef.Namespace == ns {
			fmt.Fprintf(w, "volume %s of %s: %s %s, finalizers %v\n", v.Name, v.Spec.ClaimRef.Name, v.Status.Phase, v.Status.Message, v.Finalizers)
		}
	}
	attachments, err := l.Client.StorageV1().VolumeAttachments().List(ctx, metav1.ListOptions{})
	if err != nil {
		return
	}
	for _, a := range attachments.Items {
		fmt.Fprintf(w, "attachment of %s to %s: attached %v, attach %v, detach %v\n",
			*a.Spec.Source.PersistentVolumeName, a.Spec.NodeName, a.Status.Attached, a.Status.AttachError, a.Status.DetachError)
	}
}

func (l *Lab) reportEvents(ctx context.Context, w io.Writer, ns string) {
	events, err := l.Client.CoreV1().Events(ns).List(ctx, metav1.ListOptions{})
	if err != nil {
		fmt.Fprintln(w, "no events:", err)
		return
	}
	for _, e := range events.Items {
		fmt.Fprintf(w, "event: %s %s: %s: %s\n", e.InvolvedObject.Kind, e.InvolvedObject.Name, e.Reason, e.Message)
	}
}
