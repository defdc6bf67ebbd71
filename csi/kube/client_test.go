package kube_test

import (
	"context"
	"encoding/pem"
	"errors"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/csi/kube/kubetest"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

const zone = "topology.kubernetes.io/zone"

func TestLabel(t *testing.T) {
	api := kubetest.New(t)
	api.Put(kube.Node{Metadata: kube.Metadata{Name: "n1", Labels: map[string]string{zone: "r1"}}})
	api.Put(kube.Node{Metadata: kube.Metadata{Name: "n2"}})
	c := api.Client(t)
	if rack, err := c.Label(t.Context(), "n1", zone); rack != "r1" || err != nil {
		t.Errorf("%q, %v", rack, err)
	}
	_, err := c.Label(t.Context(), "n2", zone)
	if !errors.Is(err, block.ErrPrecondition) || !strings.Contains(err.Error(), "kubectl label node n2 "+zone+"=RACK") {
		t.Errorf("without the label: %v", err)
	}
	_, err = c.Label(t.Context(), "../n3", zone)
	if !errors.Is(err, block.ErrNotFound) || !strings.Contains(err.Error(), "--node") {
		t.Errorf("without the node: %v", err)
	}
	api.Down(true)
	if _, err = c.Label(t.Context(), "n1", zone); !errors.Is(err, block.ErrUnavailable) {
		t.Errorf("without the API: %v", err)
	}
}

// A pod's token is replaced while it is used, and is in no error.
func TestServiceAccount(t *testing.T) {
	const secret = "s3cret"
	want := secret
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Authorization") != "Bearer "+want {
			http.Error(w, `{"message":"nodes \"n1\" is forbidden"}`, http.StatusForbidden)
			return
		}
		_, _ = w.Write([]byte(`{"metadata":{"name":"n1"}}`))
	}))
	defer server.Close()
	dir := t.TempDir()
	write := func(name, text string) {
		testkit.Check(t, os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600))
	}
	write("ca.crt", string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})))
	write("token", secret+"\n")
	host, port, _ := strings.Cut(strings.TrimPrefix(server.URL, "https://"), ":")
	c, err := kube.InPod(dir, host, port)
	testkit.Check(t, err)
	defer c.Close()
	ask := func(ctx context.Context) error { _, err := c.Node(ctx, "n1"); return err }
	if err := ask(t.Context()); err != nil {
		t.Error(err)
	}
	want = "another"
	if err := ask(t.Context()); !errors.Is(err, block.ErrPermission) || strings.Contains(err.Error(), secret) {
		t.Errorf("with the old token: %v", err)
	}
	write("token", want)
	if err := ask(t.Context()); err != nil {
		t.Errorf("with the new token: %v", err)
	}
	if _, err := kube.InPod(dir, "", ""); !errors.Is(err, block.ErrPrecondition) || !strings.Contains(err.Error(), "--kubeconfig") {
		t.Errorf("outside a pod: %v", err)
	}
}

// A server whose machine has died answers no call on the connection that there is: the next call
// makes another one.
func TestDeadConnection(t *testing.T) {
	var mu sync.Mutex
	dead := ""
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		mu.Lock()
		if dead == "" {
			dead = r.RemoteAddr
		}
		silent := r.RemoteAddr == dead
		mu.Unlock()
		if silent {
			<-r.Context().Done()
			panic(http.ErrAbortHandler) // a return would send an empty answer, which the client may still read
		}
		_, _ = w.Write([]byte(`{"metadata":{"name":"n1"}}`))
	}))
	server.EnableHTTP2 = true
	server.StartTLS()
	defer server.Close()
	dir := t.TempDir()
	for name, text := range map[string][]byte{
		"ca.crt": pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}), "token": []byte("t"),
	} {
		testkit.Check(t, os.WriteFile(filepath.Join(dir, name), text, 0o600))
	}
	host, port, _ := strings.Cut(strings.TrimPrefix(server.URL, "https://"), ":")
	c, err := kube.InPod(dir, host, port)
	testkit.Check(t, err)
	defer c.Close()
	brief, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
	defer cancel()
	if _, err := c.Node(brief, "n1"); !errors.Is(err, block.ErrUnavailable) {
		t.Errorf("of the dead server: %v", err)
	}
	again, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	if _, err := c.Node(again, "n1"); err != nil {
		t.Errorf("of the next one: %v", err)
	}
}

// Errors for an unusable kubeconfig name the cause and contain no secrets.
func TestKubeconfigErrors(t *testing.T) {
	const secret = "s3cret"
	for name, c := range map[string]struct {
		text, says string
		is         error
	}{
		"no YAML":    {"token: " + secret + ": x", "not a kubeconfig", block.ErrInvalid},
		"no context": {"users: [{name: u, user: {token: " + secret + "}}]", "names no server", block.ErrInvalid},
		"a helper": {"current-context: c\ncontexts: [{name: c, context: {cluster: c, user: u}}]\nclusters: [{name: c, cluster: {server: 'https://h:1'}}]\n" +
			"users: [{name: u, user: {token: " + secret + ", exec: {command: x}}}]", "helper program", block.ErrUnsupported},
		"no URL": {"current-context: c\ncontexts: [{name: c, context: {cluster: c, user: u}}]\nclusters: [{name: c, cluster: {server: 'h:1'}}]\n", "such as https://", block.ErrInvalid},
	} {
		path := filepath.Join(t.TempDir(), "kubeconfig")
		testkit.Check(t, os.WriteFile(path, []byte(c.text), 0o600))
		_, err := kube.Connect(path)
		if !errors.Is(err, c.is) || !strings.Contains(err.Error(), c.says) || strings.Contains(err.Error(), secret) {
			t.Errorf("%s: %v", name, err)
		}
	}
}
