// Package kubetest is a fake Kubernetes API server. It implements the operations of package kube
// on nodes, PersistentVolumes, events and StatefulSets.
package kubetest

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/gabion-storage/gabion/csi/kube"
)

// Token is the only bearer token that the server accepts.
const Token = "kubetest-token"

type object = map[string]any

// API is an API server. Its methods may be called at any time.
type API struct {
	server *httptest.Server

	mu      sync.Mutex
	version int
	nodes   map[string]object
	volumes map[string]object
	events  []kube.Event
	down    bool
	served  map[string]object // by URL path
	failing string            // a URL path
}

// New returns an API server with no nodes, which ends with the test.
func New(t *testing.T) *API {
	a := &API{nodes: map[string]object{}, volumes: map[string]object{}, served: map[string]object{}}
	mux := http.NewServeMux()
	mux.HandleFunc("GET /api/v1/nodes", a.list)
	mux.HandleFunc("GET /api/v1/nodes/{name}", a.get)
	mux.HandleFunc("PATCH /api/v1/nodes/{name}", a.patch)
	mux.HandleFunc("GET /api/v1/persistentvolumes/{name}", a.volume)
	mux.HandleFunc("POST /api/v1/namespaces/{namespace}/events", a.event)
	mux.HandleFunc("PATCH /apis/apps/v1/namespaces/{namespace}/statefulsets/{name}/scale", a.scale)
	a.server = httptest.NewServer(a.guard(mux))
	t.Cleanup(a.server.Close)
	return a
}

// Close ends the server early, for tests that look for goroutines.
func (a *API) Close() { a.server.Close() }

// Config writes a kubeconfig for this server and returns its path.
func (a *API) Config(t *testing.T) string {
	path := filepath.Join(t.TempDir(), "kubeconfig")
	text := fmt.Sprintf(`apiVersion: v1
kind: Config
current-context: test
contexts: [{name: test, context: {cluster: test, user: test}}]
clusters: [{name: test, cluster: {server: %q}}]
users: [{name: test, user: {token: %s}}]
`, a.server.URL, Token)
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

// Client is a client of this server.
func (a *API) Client(t *testing.T) *kube.Client {
	c, err := kube.Connect(a.Config(t))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	return c
}

// Down makes every call fail while down is true.
func (a *API) Down(down bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.down = down
}

// Put stores a node with a new resource version.
func (a *API) Put(n kube.Node) {
	b, err := json.Marshal(n)
	if err != nil {
		panic(err)
	}
	var o object
	if err := json.Unmarshal(b, &o); err != nil {
		panic(err)
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.store(n.Metadata.Name, o)
}

// Node is a node as it is now.
func (a *API) Node(name string) (n kube.Node) {
	a.mu.Lock()
	defer a.mu.Unlock()
	b, err := json.Marshal(a.nodes[name])
	if err == nil {
		err = json.Unmarshal(b, &n)
	}
	if err != nil {
		panic(err)
	}
	return n
}

// Bind stores a PersistentVolume that has a CSI volume id and is bound to a claim.
func (a *API) Bind(name, volumeID string, claim kube.Reference) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.volumes[name] = object{"spec": object{"csi": object{"volumeHandle": volumeID}, "claimRef": claim}}
}

func (a *API) volume(w http.ResponseWriter, r *http.Request) {
	v, ok := a.volumes[r.PathValue("name")]
	if !ok {
		refuse(w, http.StatusNotFound, "NotFound", fmt.Sprintf("persistentvolumes %q not found", r.PathValue("name")))
		return
	}
	_ = json.NewEncoder(w).Encode(v)
}

// Events returns all recorded events.
func (a *API) Events() []kube.Event {
	a.mu.Lock()
	defer a.mu.Unlock()
	return slices.Clone(a.events)
}

func (a *API) store(name string, o object) {
	a.version++
	o["metadata"].(object)["resourceVersion"] = strconv.Itoa(a.version)
	a.nodes[name] = o
}

func (a *API) guard(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		a.mu.Lock()
		defer a.mu.Unlock()
		served := a.served[r.URL.Path]
		if served == nil {
			served = a.served[r.URL.Path+"?"+r.URL.Query().Get("labelSelector")]
		}
		switch {
		case a.down, r.URL.Path == a.failing:
			refuse(w, http.StatusServiceUnavailable, "", "the server is not there")
		case r.Header.Get("Authorization") != "Bearer "+Token:
			refuse(w, http.StatusForbidden, "Forbidden", "nodes is forbidden")
		case r.Method == http.MethodGet && served != nil:
			_ = json.NewEncoder(w).Encode(served)
		default:
			next.ServeHTTP(w, r)
		}
	})
}

func refuse(w http.ResponseWriter, code int, reason, message string) {
	w.WriteHeader(code)
	_ = json.NewEncoder(w).Encode(object{"kind": "Status", "reason": reason, "message": message})
}

func (a *API) list(w http.ResponseWriter, r *http.Request) {
	items := []object{}
	terms := strings.FieldsFunc(r.URL.Query().Get("labelSelector"), func(c rune) bool { return c == ',' })
	for _, name := range slices.Sorted(maps.Keys(a.nodes)) {
		labels, _ := a.nodes[name]["metadata"].(object)["labels"].(object)
		if !slices.ContainsFunc(terms, func(term string) bool {
			key, value, _ := strings.Cut(term, "=")
			return labels[key] != value
		}) {
			items = append(items, a.nodes[name])
		}
	}
	_ = json.NewEncoder(w).Encode(object{"kind": "NodeList", "items": items})
}

func (a *API) get(w http.ResponseWriter, r *http.Request) {
	n, ok := a.nodes[r.PathValue("name")]
	if !ok {
		refuse(w, http.StatusNotFound, "NotFound", fmt.Sprintf("nodes %q not found", r.PathValue("name")))
		return
	}
	_ = json.NewEncoder(w).Encode(n)
}

// patch is a JSON merge patch, refused if it names another version than the node has.
func (a *API) patch(w http.ResponseWriter, r *http.Request) {
	n, ok := a.nodes[r.PathValue("name")]
	if !ok {
		a.get(w, r)
		return
	}
	var patch object
	if err := json.NewDecoder(r.Body).Decode(&patch); err != nil || r.Header.Get("Content-Type") != "application/merge-patch+json" {
		refuse(w, http.StatusBadRequest, "BadRequest", "no merge patch")
		return
	}
	if m, ok := patch["metadata"].(object); ok && m["resourceVersion"] != nil && m["resourceVersion"] != n["metadata"].(object)["resourceVersion"] {
		refuse(w, http.StatusConflict, "Conflict", "the object has been modified")
		return
	}
	a.store(r.PathValue("name"), merge(n, patch).(object))
	a.get(w, r)
}

// merge is RFC 7386.
func merge(target, patch any) any {
	p, ok := patch.(object)
	if !ok {
		return patch
	}
	t, _ := target.(object)
	out := object{}
	maps.Copy(out, t)
	for k, v := range p {
		if v == nil {
			delete(out, k)
		} else {
			out[k] = merge(out[k], v)
		}
	}
	return out
}

func (a *API) event(w http.ResponseWriter, r *http.Request) {
	var e kube.Event
	if err := json.NewDecoder(r.Body).Decode(&e); err != nil {
		refuse(w, http.StatusBadRequest, "BadRequest", "no event")
		return
	}
	if in := r.PathValue("namespace"); e.Metadata.Namespace != in || cmp.Or(e.InvolvedObject.Namespace, "default") != in {
		refuse(w, http.StatusUnprocessableEntity, "Invalid", "involvedObject.namespace does not match event.namespace")
		return
	}
	if slices.ContainsFunc(a.events, func(b kube.Event) bool { return b.Metadata.Name == e.Metadata.Name }) {
		refuse(w, http.StatusConflict, "AlreadyExists", fmt.Sprintf("events %q already exists", e.Metadata.Name))
		return
	}
	a.events = append(a.events, e)
	w.WriteHeader(http.StatusCreated)
	_ = json.NewEncoder(w).Encode(e)
}
