package control_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os/exec"
	"strings"
	"testing"

	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/streaming/pkg/httpstream"
	"k8s.io/streaming/pkg/httpstream/spdy"

	"github.com/gabion-storage/gabion/deploy"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/kube/lab"
)

// The real kubectl finds the plugin, and reaches a stand-in for the kubelet through the API server.
func TestKubectlPlugin(t *testing.T) {
	testkit.Need(t, "script")
	s := newSpace(t)
	s.addKubelet()
	s.serverPod("a-dead", "plugged")
	s.serverPod("b-alive", "plugged")
	s.serverPod("other", "second")
	for _, c := range []struct{ script, want string }{
		{`kubectl gabion status`, "--gabion-namespace " + s.name + " --gabion-release second"},
		{`kubectl gabion status --gabion-release plugged`, "skipping pod " + s.name + "/a-dead"},
		{`$G --context absent status`, "cannot list the server pods"},
		{`K=$KUBECONFIG.copy; cp $KUBECONFIG $K; kubectl --kubeconfig $K config rename-context lab prod
		  $G --kubeconfig $K --context prod node list`, "server-r5"},
		{`$G status --as nobody -o json`, `{"error":{"code":"permission"`},
		{`$G volume show absent -o json 2>&1 >/dev/null | tail -n 1; echo $?`, `"exit_code":1}}` + "\n1\n"},
		{`$G volume create; echo $?`, "for usage.\n2\n"},
		{`$G support-bundle - | gzip -t && echo whole`, "whole"},
		{`head -c 1M /dev/urandom | $G volume import piped - --raw --size 1MiB; $G volume delete piped`, "piped (1MiB) is ready"},
		{`echo unread | { $G version; cat; }`, "unread"},
		{`script -qec "$G version" /dev/null`, "on a terminal"},
		{`script -qec "$G version | head -n 1" /dev/null`, "linux/"},
		{`kubectl -n $NS create role exec --verb get,list,create --resource pods,pods/exec
		  kubectl -n $NS create rolebinding exec --role exec --user operator
		  for i in $(seq 100); do kubectl -n $NS auth can-i list pods --as operator && break; done
		  GABION_NAMESPACE=$NS $G --as operator node list`, "server-r5"},
	} {
		script := "exec 2>&1; set -o pipefail; G='kubectl gabion --gabion-release second' NS=" + s.name + "; " + c.script
		out, err := there.Shell(t.Context(), script)
		if t.Logf("%s\n%s", c.script, out); !strings.Contains(out, c.want) {
			t.Errorf("the output lacks %q: %v", c.want, err)
		}
	}
}

// serverPod adds a ready pod with the labels and the command of the chart's servers.
func (s *space) serverPod(name, release string) {
	manifests, _, err := deploy.Render("")
	testkit.Check(s.T, err)
	var set appsv1.StatefulSet
	for _, o := range testkit.Must(lab.ParseManifests([]byte(manifests))) {
		if o.GetKind() == "StatefulSet" {
			testkit.Check(s.T, runtime.DefaultUnstructuredConverter.FromUnstructured(o.Object, &set))
		}
	}
	server := set.Spec.Template.Spec.Containers[0]
	s.pod(name, nil, func(p *corev1.Pod) {
		p.Labels, p.Spec.NodeName = set.Spec.Template.Labels, s.name
		p.Labels["app.kubernetes.io/instance"] = release
		p.Spec.Containers[0].Name, p.Spec.Containers[0].Command = server.Name, server.Command
	})
	status := fmt.Appendf(nil, `{"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}],
		"containerStatuses": [{"name": %q, "state": {"running": {}}}]}}`, server.Name)
	_, err = there.Client.CoreV1().Pods(s.name).Patch(s.Context(), name, types.MergePatchType, status, metav1.PatchOptions{}, "status")
	testkit.Check(s.T, err)
}

// addKubelet adds a node with the name of the space, whose kubelet is serveExec.
func (s *space) addKubelet() {
	kubelet := httptest.NewTLSServer(http.HandlerFunc(serveExec))
	s.Cleanup(kubelet.Close)
	n := &corev1.Node{ObjectMeta: metav1.ObjectMeta{Name: s.name}, Spec: corev1.NodeSpec{Unschedulable: true}}
	n.Status.Addresses = []corev1.NodeAddress{{Type: corev1.NodeInternalIP, Address: "127.0.0.1"}}
	n.Status.Conditions = []corev1.NodeCondition{{Type: corev1.NodeReady, Status: corev1.ConditionTrue}}
	n.Status.DaemonEndpoints.KubeletEndpoint.Port = int32(kubelet.Listener.Addr().(*net.TCPAddr).Port)
	nodes := there.Client.CoreV1().Nodes()
	_, err := nodes.Create(s.Context(), n, metav1.CreateOptions{})
	testkit.Check(s.T, err)
	s.Cleanup(func() { nodes.Delete(context.Background(), s.name, metav1.DeleteOptions{}) })
}

// serveExec runs the CLI against the lab's servers, for any pod but a dead one.
func serveExec(w http.ResponseWriter, r *http.Request) {
	if strings.Contains(r.URL.Path, "dead") {
		http.Error(w, "the container is gone", http.StatusInternalServerError)
		return
	}
	httpstream.Handshake(r, w, []string{"v4.channel.k8s.io"})
	opened := make(chan httpstream.Stream, 5)
	conn := spdy.NewResponseUpgrader().UpgradeResponse(w, r, func(s httpstream.Stream, replied <-chan struct{}) error {
		go func() { <-replied; opened <- s }()
		return nil
	})
	defer conn.Close()
	query, streams := r.URL.Query(), map[string]httpstream.Stream{}
	for range 1 + len(query["input"]) + len(query["output"]) + len(query["error"]) + len(query["tty"]) {
		s := <-opened
		streams[s.Headers().Get(corev1.StreamType)] = s
	}
	server := there.Servers[0]
	cmd := exec.Command(server.Binary, query["command"][1:]...)
	cmd.Env = []string{"GABION_SERVER=" + server.MetadataAddress()}
	cmd.Stdin, cmd.Stdout, cmd.Stderr = streams["stdin"], streams["stdout"], streams["stderr"]
	if query.Has("tty") {
		go io.Copy(io.Discard, streams["resize"])
		go io.Copy(io.Discard, streams["stdin"])
		cmd.Stdin = nil
		fmt.Fprintln(cmd.Stdout, "on a terminal")
	}
	if cmd.Run() == nil {
		fmt.Fprint(streams["error"], `{"status": "Success"}`)
		return
	}
	fmt.Fprintf(streams["error"], `{"status": "Failure", "reason": "NonZeroExitCode", "details": {"causes": [{"reason": "ExitCode", "message": "%d"}]}}`,
		cmd.ProcessState.ExitCode())
}
