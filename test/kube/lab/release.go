package lab

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	authv1 "k8s.io/api/authentication/v1"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"

	"github.com/gabion-storage/gabion/deploy"
)

// Audience is the audience of the tokens with which pods enroll.
const Audience = "csi.gabion.dev"

// Release is an installation of the chart. A test can add one in its own namespace, which shares
// the cluster-wide objects of the lab's.
type Release struct {
	*ControlPlane
	Namespace string
}

// Release returns the installation in a namespace.
func (c *ControlPlane) Release(namespace string) Release { return Release{c, namespace} }

// Apply installs or upgrades the release, without Helm's hooks. Each edit may change an object
// first.
func (r Release) Apply(ctx context.Context, values string, edits ...func(*unstructured.Unstructured)) error {
	manifests, _, err := deploy.Render(values)
	if err != nil {
		return err
	}
	objects, err := ParseManifests([]byte(r.relocate(manifests)))
	if err != nil {
		return err
	}
	applier, err := r.NewApplier()
	if err != nil {
		return err
	}
	for _, o := range objects {
		if o.GetAnnotations()["helm.sh/hook"] != "" {
			continue
		}
		if r.Namespace != Namespace && o.GetNamespace() == "" {
			if o.GetKind() != "ClusterRoleBinding" && !strings.HasPrefix(o.GetKind(), "ValidatingAdmissionPolicy") {
				continue
			}
			o.SetName(r.Namespace + "-" + o.GetName())
		}
		for _, edit := range edits {
			edit(o)
		}
		if err := applier.Apply(ctx, o, false); err != nil {
			return err
		}
	}
	return nil
}

// relocate makes the manifests of the chart's usual namespace refer to the release's.
func (r Release) relocate(manifests string) string {
	if r.Namespace == Namespace {
		return manifests
	}
	for _, reference := range []string{"namespace: %s", "kubernetes.io/metadata.name: %q"} {
		manifests = strings.ReplaceAll(manifests, fmt.Sprintf(reference, Namespace), fmt.Sprintf(reference, r.Namespace))
	}
	return strings.ReplaceAll(manifests, "policyName: ", "policyName: "+r.Namespace+"-")
}

// Pod creates a pod of a ServiceAccount, only to request its tokens. The node must have no kubelet.
func (r Release) Pod(ctx context.Context, account, node string) (*corev1.Pod, error) {
	return r.Client.CoreV1().Pods(r.Namespace).Create(ctx, &corev1.Pod{
		ObjectMeta: metav1.ObjectMeta{GenerateName: account + "-"},
		Spec: corev1.PodSpec{
			ServiceAccountName: account, NodeName: node, TerminationGracePeriodSeconds: new(int64),
			Containers: []corev1.Container{{Name: "c", Image: "none"}},
		},
	}, metav1.CreateOptions{})
}

// Token returns a token as the kubelet projects it into a pod. Without an audience, it is for the
// API server.
func (r Release) Token(ctx context.Context, pod *corev1.Pod, audiences ...string) (string, error) {
	return r.token(ctx, pod.Spec.ServiceAccountName, authv1.TokenRequestSpec{
		Audiences: audiences, BoundObjectRef: &authv1.BoundObjectReference{APIVersion: "v1", Kind: "Pod", Name: pod.Name, UID: pod.UID},
	})
}

func (r Release) token(ctx context.Context, account string, spec authv1.TokenRequestSpec) (string, error) {
	token, err := r.Client.CoreV1().ServiceAccounts(r.Namespace).CreateToken(ctx, account, &authv1.TokenRequest{Spec: spec}, metav1.CreateOptions{})
	if err != nil {
		return "", err
	}
	return token.Status.Token, nil
}

// kubeconfigOf writes a kubeconfig with the permissions of a pod, and returns its path.
func (r Release) kubeconfigOf(ctx context.Context, pod *corev1.Pod) (string, error) {
	token, err := r.token(ctx, pod.Spec.ServiceAccountName, authv1.TokenRequestSpec{})
	if err != nil {
		return "", err
	}
	return r.Kubeconfig(pod.Name, token)
}

// Flags returns the flags that give a local gabion process the identity and permissions of a pod.
func (r Release) Flags(ctx context.Context, pod *corev1.Pod) ([]string, error) {
	kubeconfig, err := r.kubeconfigOf(ctx, pod)
	if err != nil {
		return nil, err
	}
	token, err := r.Token(ctx, pod, Audience)
	if err != nil {
		return nil, err
	}
	file := filepath.Join(r.dir, pod.Name+".token")
	return []string{"--kube-trust=" + r.Namespace + "/gabion", "--kubeconfig=" + kubeconfig, "--kube-token-file=" + file},
		os.WriteFile(file, []byte(token), 0o600)
}

// ServerFlags returns the flags that make a local server act as the chart's server on a node.
func (r Release) ServerFlags(ctx context.Context, node string) ([]string, error) {
	pod, err := r.Pod(ctx, "gabion-server", node)
	if err != nil {
		return nil, err
	}
	flags, err := r.Flags(ctx, pod)
	return append(flags, "--tls=stored", "--insecure=false"), err
}
