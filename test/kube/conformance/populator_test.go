package conformance

import (
	"context"
	"encoding/json"
	"fmt"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/kubernetes"

	"github.com/gabion-storage/gabion/test/kube/internal/nodelab"
	"github.com/gabion-storage/gabion/test/kube/lab"
)

// runPopulator replaces the example volume populator that one test deploys, whose image the nodes
// lack. It fills every claim whose data source is a Hello object, until the test ends.
func runPopulator(t *testing.T, client *kubernetes.Clientset) {
	ctx := t.Context()
	poll := time.NewTicker(5 * time.Second)
	defer poll.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-poll.C:
		}
		claims, err := client.CoreV1().PersistentVolumeClaims("").List(ctx, metav1.ListOptions{})
		if err != nil {
			continue
		}
		for _, c := range claims.Items {
			if source := c.Spec.DataSourceRef; source == nil || source.Kind != "Hello" || c.Spec.VolumeName != "" {
				continue
			}
			if err := populate(ctx, client, &c); err != nil {
				t.Errorf("populating %s/%s: %v", c.Namespace, c.Name, err)
				return
			}
		}
	}
}

// populate writes the file to a new claim, and rebinds that claim's volume to the target.
func populate(ctx context.Context, client *kubernetes.Clientset, target *corev1.PersistentVolumeClaim) error {
	var hello struct {
		Spec struct{ FileName, FileContents string }
	}
	body, err := client.RESTClient().Get().
		AbsPath("/apis/hello.example.com/v1alpha1/namespaces", target.Namespace, "hellos", target.Spec.DataSourceRef.Name).DoRaw(ctx)
	if err != nil {
		return err
	}
	if err := json.Unmarshal(body, &hello); err != nil {
		return err
	}
	claims := client.CoreV1().PersistentVolumeClaims(target.Namespace)
	prime := &corev1.PersistentVolumeClaim{ObjectMeta: metav1.ObjectMeta{Name: "prime"}, Spec: target.Spec}
	prime.Spec.DataSource, prime.Spec.DataSourceRef = nil, nil
	if prime, err = claims.Create(ctx, prime, metav1.CreateOptions{}); err != nil {
		return err
	}
	if err := writeFile(ctx, client, prime, hello.Spec.FileName, hello.Spec.FileContents); err != nil {
		return err
	}
	if prime, err = claims.Get(ctx, prime.Name, metav1.GetOptions{}); err != nil {
		return err
	}
	rebind := fmt.Appendf(nil, `{"spec":{"claimRef":{"name":%q,"uid":%q,"resourceVersion":%q}}}`, target.Name, target.UID, target.ResourceVersion)
	if _, err := client.CoreV1().PersistentVolumes().Patch(ctx, prime.Spec.VolumeName, types.MergePatchType, rebind, metav1.PatchOptions{}); err != nil {
		return err
	}
	return lab.Until(ctx, nodelab.Timeout, func(ctx context.Context) error {
		c, err := claims.Get(ctx, target.Name, metav1.GetOptions{})
		if err == nil && c.Status.Phase != corev1.ClaimBound {
			err = fmt.Errorf("the claim is %s", c.Status.Phase)
		}
		return err
	})
}

// writeFile runs a pod that writes one file to a claim.
func writeFile(ctx context.Context, client *kubernetes.Clientset, claim *corev1.PersistentVolumeClaim, name, content string) error {
	pods := client.CoreV1().Pods(claim.Namespace)
	pod, err := pods.Create(ctx, &corev1.Pod{ObjectMeta: metav1.ObjectMeta{Name: "populate"}, Spec: corev1.PodSpec{
		RestartPolicy: corev1.RestartPolicyNever,
		Containers: []corev1.Container{{
			Name: "c", Image: busyboxImage, Command: []string{"sh", "-ec", `echo "$1" >"/mnt/$0"`, name, content},
			VolumeMounts: []corev1.VolumeMount{{Name: "target", MountPath: "/mnt"}},
		}},
		Volumes: []corev1.Volume{{Name: "target", VolumeSource: corev1.VolumeSource{
			PersistentVolumeClaim: &corev1.PersistentVolumeClaimVolumeSource{ClaimName: claim.Name},
		}}},
	}}, metav1.CreateOptions{})
	if err != nil {
		return err
	}
	err = lab.Until(ctx, nodelab.Timeout, func(ctx context.Context) error {
		p, err := pods.Get(ctx, pod.Name, metav1.GetOptions{})
		if err == nil && p.Status.Phase != corev1.PodSucceeded {
			err = fmt.Errorf("the pod is %s", p.Status.Phase)
		}
		return err
	})
	if err != nil {
		return err
	}
	return pods.Delete(ctx, pod.Name, metav1.DeleteOptions{})
}
