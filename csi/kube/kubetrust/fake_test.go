package kubetrust

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/internal/testkit"
)

var release = Release{"storage", "gabion"}

// fakeAPI is an API server with the ConfigMap, and with the pod "p" on the node "n1". A token is
// the JSON of its own review.
type fakeAPI struct {
	kubeconfig string
	client     *Client

	mu        sync.Mutex
	data      map[string]string
	version   int
	afterRead map[string]string // replaces the data after the next read
	status    int               // if not 0, the answer to every request
}

func newFakeAPI(t *testing.T) *fakeAPI {
	a := &fakeAPI{kubeconfig: filepath.Join(t.TempDir(), "kubeconfig"), data: map[string]string{}}
	server := httptest.NewServer(a)
	t.Cleanup(server.Close)
	testkit.Check(t, os.WriteFile(a.kubeconfig, fmt.Appendf(nil, `current-context: c
contexts: [{name: c, context: {cluster: c, user: u}}]
clusters: [{name: c, cluster: {server: %q}}]
users: [{name: u, user: {token: t}}]`, server.URL), 0o600))
	var err error
	a.client, err = release.Connect(a.kubeconfig)
	testkit.Check(t, err)
	return a
}

func (a *fakeAPI) change(f func()) {
	a.mu.Lock()
	defer a.mu.Unlock()
	f()
}

func (a *fakeAPI) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.status != 0 {
		w.WriteHeader(a.status)
		return
	}
	var body struct {
		kube.ConfigMap
		Spec struct{ Token string }
	}
	json.NewDecoder(r.Body).Decode(&body)
	switch r.Method + " " + strings.TrimPrefix(r.URL.Path, "/api/v1/namespaces/storage/") {
	case "GET configmaps/gabion-trust":
		json.NewEncoder(w).Encode(kube.ConfigMap{Metadata: kube.Metadata{Name: "gabion-trust", ResourceVersion: strconv.Itoa(a.version)}, Data: a.data})
		if a.afterRead != nil {
			a.data, a.afterRead, a.version = a.afterRead, nil, a.version+1
		}
	case "PATCH configmaps/gabion-trust":
		if v := body.Metadata.ResourceVersion; v != "" && v != strconv.Itoa(a.version) {
			w.WriteHeader(http.StatusConflict)
			return
		}
		maps.Copy(a.data, body.Data)
		a.version++
	case "GET pods/p":
		fmt.Fprint(w, `{"metadata": {"uid": "1"}, "spec": {"nodeName": "n1"}}`)
	case "POST /apis/authentication.k8s.io/v1/tokenreviews":
		fmt.Fprintf(w, `{"status": %s}`, body.Spec.Token)
	default:
		w.WriteHeader(http.StatusNotFound)
	}
}

func wantError(t *testing.T, err, sentinel error, text string) {
	t.Helper()
	if !errors.Is(err, sentinel) || !strings.Contains(fmt.Sprint(err), text) {
		t.Fatalf("got %v, want %v with %q", err, sentinel, text)
	}
}
