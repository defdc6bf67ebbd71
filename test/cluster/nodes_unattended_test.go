package cluster_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// trustAPI serves what --kube-trust needs of Kubernetes, and returns a kubeconfig file. A token is
// the name of a server's pod, and also of that pod's node.
func trustAPI(t *testing.T) string {
	var mu sync.Mutex
	published, mux := map[string]string{}, http.NewServeMux()
	mux.HandleFunc("/api/v1/namespaces/gabion/configmaps/gabion-trust", func(w http.ResponseWriter, r *http.Request) {
		mu.Lock()
		defer mu.Unlock()
		object := kube.ConfigMap{Metadata: kube.Metadata{Name: "gabion-trust"}, Data: published}
		_ = json.NewDecoder(r.Body).Decode(&object) // merges a patch
		_ = json.NewEncoder(w).Encode(object)
	})
	mux.HandleFunc("GET /api/v1/namespaces/gabion/pods/{name}", func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintf(w, `{"metadata": {"uid": "1"}, "spec": {"nodeName": %q}}`, r.PathValue("name"))
	})
	mux.HandleFunc("POST /apis/authentication.k8s.io/v1/tokenreviews", func(w http.ResponseWriter, r *http.Request) {
		var review struct{ Spec struct{ Token string } }
		_ = json.NewDecoder(r.Body).Decode(&review)
		fmt.Fprintf(w, `{"status": {"authenticated": true, "audiences": ["csi.gabion.dev"], "user": {
			"username": "system:serviceaccount:gabion:gabion-server",
			"extra": {"authentication.kubernetes.io/pod-name": [%q], "authentication.kubernetes.io/pod-uid": ["1"]}}}}`, review.Spec.Token)
	})
	server := httptest.NewServer(mux)
	t.Cleanup(server.Close)
	file := filepath.Join(t.TempDir(), "kubeconfig")
	testkit.Check(t, os.WriteFile(file, fmt.Appendf(nil, `current-context: c
contexts: [{name: c, context: {cluster: c, user: u}}]
clusters: [{name: c, cluster: {server: %q}}]
users: [{name: u, user: {token: t}}]`, server.URL), 0o600))
	return file
}

// startAsPods returns servers that restart with the flags of the chart's start script.
func startAsPods(t *testing.T, tls bool) *trio {
	spec := rig.Spec{TLS: tls}
	if tls {
		spec.Flags = []string{"--kube-trust", "gabion/gabion", "--kubeconfig", trustAPI(t)}
	}
	c := startTrio(t, spec)
	for _, s := range c.Servers {
		token := filepath.Join(s.Dir, "token")
		testkit.Check(t, os.WriteFile(token, []byte(s.Node), 0o600))
		s.Join, s.Token = strings.Join(c.Addresses(), ","), ""
		s.Flags = append(s.Flags, "--readmit", "--kube-token-file", token)
	}
	return c
}

// asPods runs a test with TLS, and in `make soak` also without.
func asPods(t *testing.T, test func(*testing.T, *trio)) {
	for _, tls := range []bool{true, false}[:scaled(1, 2)] {
		t.Run(fmt.Sprint("TLS=", tls), func(t *testing.T) {
			t.Parallel()
			test(t, startAsPods(t, tls))
		})
	}
}

func TestUnattendedReplacement(t *testing.T) {
	t.Parallel()
	asPods(t, func(t *testing.T, c *trio) {
		var restore func()
		replaced := c.Servers[:scaled(1, 3)]
		for _, s := range replaced {
			s.Kill()
			restore = erase(t, s, "data", "disk")
			ready(t, s)
			c.allIsWell(t)
		}
		// The last machine is rolled back. It sets its log aside, and so returns with only its disk.
		last := replaced[len(replaced)-1]
		last.Kill()
		restore()
		exitsAsRetired(t, last)
		ready(t, last)
		c.verify(t)
	})
}

func TestUnattendedReturnOfARemovedNode(t *testing.T) {
	t.Parallel()
	asPods(t, func(t *testing.T, c *trio) {
		c.writer.Stop(t)
		cli(t, c.n1, "detach", "v")
		cli(t, c.n1, "volume", "delete", "v")
		testkit.Check(t, c.n1.PurgeDeleted(t.Context()))
		service := api(t, c.n1)
		removeAndReturn := func(meanwhile func()) {
			cli(t, c.n1, "node", "drain", "n3")
			testkit.Check(t, c.n3.Stop())
			testkit.Succeeds(t, time.Minute, func() error {
				_, err := service.RemoveNode(t.Context(), &metapb.RemoveNodeRequest{Name: "n3"})
				return err
			})
			meanwhile()
			ready(t, c.n3)
			c.AwaitVoters(t)
			c.allIsWell(t)
		}
		removeAndReturn(func() {})
		if soak {
			removeAndReturn(func() { erase(t, c.n3, "data", "disk") })
		}
		if soak && c.n3.TLS {
			removeAndReturn(func() {
				cli(t, c.n1, "credentials", "revoke", "server:n3")
				asAdvised(t, c.n1, refused(t, c.n3), "credentials revoke")
			})
		}
	})
}
