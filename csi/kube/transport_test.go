package kube

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// When an API server dies, all kept-alive connections to it are dead. They cost one timeout.
func TestDeadIdleConnections(t *testing.T) {
	const kept = 2
	var arrived, calls sync.WaitGroup
	var old sync.Map
	var died atomic.Bool
	timeouts := make(chan context.CancelFunc, 1)
	arrived.Add(kept)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if !died.Load() {
			old.Store(r.RemoteAddr, true)
			arrived.Done()
			arrived.Wait() // so that each call has its own connection
		} else if _, dead := old.Load(r.RemoteAddr); dead {
			(<-timeouts)()
			<-r.Context().Done()
			return
		}
		_, _ = w.Write([]byte("{}"))
	}))
	defer server.Close()
	c, err := access{server: server.URL}.client()
	testkit.Check(t, err)
	defer c.Close()
	for range kept {
		calls.Go(func() {
			if _, err := c.Nodes(t.Context()); err != nil {
				t.Error(err)
			}
		})
	}
	calls.Wait()
	died.Store(true)
	for i, want := range []error{block.ErrUnavailable, nil} {
		ctx, cancel := context.WithCancel(t.Context())
		timeouts <- cancel
		if _, err := c.Nodes(ctx); !errors.Is(err, want) {
			t.Fatalf("call %d after the death: got %v, want %v", i+1, err, want)
		}
	}
}

// A pod reaches its own cluster's API directly. A kubeconfig follows the environment, like kubectl.
func TestProxyOnlyWithKubeconfig(t *testing.T) {
	dir := t.TempDir()
	config := filepath.Join(dir, "kubeconfig")
	testkit.Check(t, errors.Join(os.WriteFile(config, []byte(sample), 0o600), os.WriteFile(filepath.Join(dir, "ca.crt"), nil, 0o600)))
	usesProxy := func(c *Client, err error) bool {
		testkit.Check(t, err)
		return c.http.Transport.(*http.Transport).Proxy != nil
	}
	if usesProxy(inPod(dir, "127.0.0.1", "6443")) {
		t.Error("a pod uses the environment's proxy")
	}
	if !usesProxy(Connect(config)) {
		t.Error("a kubeconfig ignores the environment's proxy")
	}
}
