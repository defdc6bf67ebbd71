package deploy_test

import (
	"context"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

const registryUser, registryPassword = "builder", "not-a-secret"

// registry is a real registry behind two loopback ports. The one with TLS requires a login.
type registry struct {
	secure, plain string // HOST:PORT
	dir           string
	readOnly      atomic.Pointer[string] // a repository that accepts no uploads
}

func startRegistry(t *testing.T) *registry {
	t.Helper()
	r := &registry{dir: t.TempDir()}
	backend := runRegistry(t, r.dir)
	secure := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		user, password, _ := req.BasicAuth()
		switch name := r.readOnly.Load(); {
		case user != registryUser || password != registryPassword:
			w.Header().Set("WWW-Authenticate", `Basic realm="test"`)
			w.WriteHeader(http.StatusUnauthorized)
		case name != nil && strings.HasPrefix(req.URL.Path, "/v2/"+*name+"/") && req.Method == http.MethodPut:
			w.WriteHeader(http.StatusForbidden)
		default:
			backend.ServeHTTP(w, req)
		}
	}))
	t.Cleanup(secure.Close)
	plain := httptest.NewServer(backend)
	t.Cleanup(plain.Close)
	r.secure, r.plain = secure.Listener.Addr().String(), plain.Listener.Addr().String()
	certificate := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: secure.Certificate().Raw})
	check(t, os.WriteFile(filepath.Join(r.dir, "ca.pem"), certificate, 0o600))
	check(t, os.WriteFile(filepath.Join(r.dir, "auth.json"), []byte(`{"auths": {}}`), 0o600))
	return r
}

// runRegistry starts Debian's docker-registry on a socket in dir, and returns a proxy to it.
func runRegistry(t *testing.T, dir string) http.Handler {
	t.Helper()
	socket, config := filepath.Join(dir, "socket"), filepath.Join(dir, "config.yaml")
	check(t, os.WriteFile(config, fmt.Appendf(nil, `{version: 0.1, storage: {filesystem: {rootdirectory: %q}},
		http: {net: unix, addr: %q, relativeurls: true}}`, filepath.Join(dir, "storage"), socket), 0o600))
	var log output
	cmd := exec.CommandContext(t.Context(), "docker-registry", "serve", config)
	cmd.Stderr = &log
	check(t, cmd.Start())
	t.Cleanup(func() { _ = cmd.Wait() })
	dial := func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", socket)
	}
	for began := time.Now(); !strings.Contains(log.String(), "listening on"); time.Sleep(10 * time.Millisecond) {
		if time.Since(began) > timeout {
			t.Fatalf("the registry does not start:\n%s", log.String())
		}
	}
	return &httputil.ReverseProxy{
		Rewrite:   func(r *httputil.ProxyRequest) { r.Out.URL.Scheme, r.Out.URL.Host = "http", "registry" },
		Transport: &http.Transport{DialContext: dial},
	}
}

// as returns a command line of a user who trusts the registry, and has no other logins or settings.
func (r *registry) as(line ...string) []string {
	return append([]string{
		"env", "MAKEFLAGS=", "SSL_CERT_FILE=" + r.dir + "/ca.pem", "REGISTRY_AUTH_FILE=" + r.dir + "/auth.json", "DOCKER_CONFIG=" + r.dir,
		"HELM_CONFIG_HOME=" + r.dir + "/helm", "HELM_CACHE_HOME=" + r.dir + "/cache", "KUBECONFIG=" + os.DevNull,
	}, line...)
}

// has reports whether a repository has a tag.
func (r *registry) has(t *testing.T, repository string) bool {
	t.Helper()
	answer, err := http.Get("http://" + r.plain + "/v2/" + repository + "/tags/list")
	check(t, err)
	check(t, answer.Body.Close())
	return answer.StatusCode == http.StatusOK
}

func makeRelease(variables ...string) []string {
	return append([]string{"make", "--no-print-directory", "-C", "..", "release"}, variables...)
}

// refused runs a command that must fail with the given words.
func refused(t *testing.T, words string, line ...string) {
	t.Helper()
	if out, err := exec.Command(line[0], line[1:]...).CombinedOutput(); err == nil || !strings.Contains(string(out), words) {
		t.Errorf("%q: got %v and\n%s\nwant an error with %q", line, err, out, words)
	}
}

// checkInstall renders the command on the last line of a release's output. Every container of
// Gabion must run the image.
func checkInstall(t *testing.T, r *registry, printed, image string, flags ...string) {
	t.Helper()
	last := printed[strings.LastIndex(printed, "\n")+1:]
	args, ok := strings.CutPrefix(last, "helm install ")
	if !ok {
		t.Fatalf("the output ends with %q", last)
	}
	helm := run(t, "../.ci/conda", "helm", "kubernetes-helm")
	out := run(t, r.as(slices.Concat([]string{helm, "template"}, strings.Fields(args), flags)...)...)
	_, manifests, _ := strings.Cut(out, "---\n") // Helm first says what it pulled
	all := pods(t, decode(t, "---\n"+manifests))
	if len(all) < 3 {
		t.Errorf("the chart has %d workloads", len(all))
	}
	for name, pod := range all {
		for _, c := range append(pod.InitContainers, pod.Containers[0]) {
			if c.Image != image {
				t.Errorf("%s of %s runs %s, want %s", c.Name, name, c.Image, image)
			}
		}
	}
}

// A release goes to a registry with TLS and a login, and comes back. The build finds its layers in
// buildah's cache.
func TestPackagedRelease(t *testing.T) {
	version := packaged(t)
	t.Parallel()
	r := startRegistry(t)
	repository := r.secure + "/team/gabion-node"
	image, release := repository+":"+version, r.as(makeRelease("IMAGE="+repository, "VERSION="+version)...)
	t.Cleanup(func() { _ = exec.Command("buildah", "rmi", image).Run() })

	refused(t, "buildah login "+r.secure, release...)
	if r.has(t, "team/gabion") {
		t.Error("the chart was pushed without its image")
	}
	run(t, r.as("sh", "-c", `echo "$1" | buildah login --username "$0" --password-stdin "$2"`, registryUser, registryPassword, r.secure)...)
	r.readOnly.Store(new("team/gabion"))
	refused(t, "pushed the image, but not the chart", release...)
	r.readOnly.Store(nil)
	checkInstall(t, r, run(t, release...), image, "--registry-config", r.dir+"/auth.json")
	if !r.has(t, "team/gabion") {
		t.Error("the registry lists no chart")
	}

	// Empty storage makes buildah download every layer.
	buildah := r.as("buildah", "--root", r.dir+"/images", "--runroot", r.dir+"/run", "--storage-driver", "vfs")
	name := run(t, slices.Concat(buildah, []string{"from", "--quiet", "docker://" + image})...)
	root := run(t, slices.Concat(buildah, []string{"mount", name})...)
	if got := run(t, root+"/usr/local/bin/gabion", "--version"); !strings.HasPrefix(got, "gabion "+version+" (") {
		t.Errorf("the pulled image has %q, want version %s", got, version)
	}

	// The registry has the layers by now, so this costs little.
	t.Run("without TLS", func(t *testing.T) {
		repository := r.plain + "/team/gabion-node"
		image, release := repository+":"+version, r.as(makeRelease("IMAGE="+repository, "VERSION="+version)...)
		t.Cleanup(func() { _ = exec.Command("buildah", "rmi", image).Run() })
		refused(t, "HTTP response to HTTPS client", release...)
		checkInstall(t, r, run(t, append(release, "PLAIN_HTTP=1")...), image)
	})
}

// A mistake is refused before anything is built or sent. The tools here only record a call.
func TestReleaseRefusesMistakes(t *testing.T) {
	tools := t.TempDir()
	for _, tool := range []string{"buildah", "debootstrap", "helm"} {
		check(t, os.WriteFile(filepath.Join(tools, tool), []byte("#!/bin/sh\ntouch \"${0%/*}/called\"; exit 1\n"), 0o700))
	}
	env := []string{"env", "-u", "IMAGE", "MAKEFLAGS=", "BASES=registry", "PATH=" + tools + ":" + os.Getenv("PATH")}
	for variables, words := range map[string]string{
		"":                                           "names no registry",
		"IMAGE=gabion-node":                          "names no registry",
		"IMAGE=team/gabion-node":                     "names no registry",
		"IMAGE=registry.test":                        "names no registry",
		"IMAGE=registry.test/gabion":                 "use registry.test/gabion-node",
		"IMAGE=registry.test/gabion-node:v1":         "has a tag",
		"IMAGE=registry.test/Team/gabion-node":       "in lower case",
		"IMAGE=oci://registry.test/gabion-node":      "without a scheme",
		"IMAGE=/gabion-node":                         "is not a repository",
		"IMAGE=registry.test/node VERSION=feature/x": "VERSION=feature/x: must be",
		"IMAGE=registry.test/node PLAIN_HTTP=no":     "PLAIN_HTTP=no: must be",
	} {
		refused(t, words, slices.Concat(env, makeRelease(strings.Fields(variables)...))...)
		if err := os.Remove(filepath.Join(tools, "called")); !errors.Is(err, fs.ErrNotExist) {
			t.Errorf("%s: a tool ran (%v)", variables, err)
		}
	}
}
