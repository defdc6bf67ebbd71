package cli

import (
	"archive/tar"
	"compress/gzip"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopback"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

// unpack returns the files of a bundle by their names in its directory.
func unpack(t *testing.T, archive string) map[string]string {
	t.Helper()
	z, err := gzip.NewReader(strings.NewReader(archive))
	testkit.Check(t, err)
	files, r := map[string]string{}, tar.NewReader(z)
	for h, err := r.Next(); !errors.Is(err, io.EOF); h, err = r.Next() {
		content, readErr := io.ReadAll(r)
		if err != nil || readErr != nil {
			t.Fatal(err, readErr)
		}
		_, name, _ := strings.Cut(h.Name, "/")
		files[name] = string(content)
	}
	return files
}

// forBundle is a service that lacks most calls.
func forBundle() *fakeService {
	c := withFourVolumes()
	c.get = func(r *metapb.GetVolumeRequest) (*metapb.GetVolumeResponse, error) {
		return &metapb.GetVolumeResponse{Volume: &metapb.Volume{Id: r.GetVolume().GetId()}}, nil
	}
	return c
}

func serveText(t *testing.T, text string) string {
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, text) }))
	t.Cleanup(s.Close)
	return s.Listener.Addr().String()
}

func TestBundleRecordsWhatFailed(t *testing.T) {
	t.Parallel()
	ours, foreign := serveText(t, "# TYPE gabion_raft_leader gauge\n"), serveText(t, "a foreign password")
	code, out, errs := forBundle().gabion(t, "support-bundle", "-", "--metrics", ours+","+foreign)
	if code != 0 || !says(errs, "the bundle lacks rebalance.json", "tls.json, credentials.json:", "no metrics of Gabion") {
		t.Fatalf("exit %d, %s", code, errs)
	}
	files := unpack(t, out)
	var manifest struct {
		Parts []struct {
			File, Error string
			Size        int
		}
	}
	testkit.Check(t, json.Unmarshal([]byte(files["manifest.json"]), &manifest))
	for _, e := range manifest.Parts {
		if content, saved := files[e.File]; saved != (e.Error == "") || len(content) != e.Size {
			t.Errorf("%+v: the archive has %q", e, content)
		}
	}
	if all := fmt.Sprint(files); !says(all, "gabion_raft_leader", "upgrade all servers") || says(all, "password") || !says(files["volumes.json"], "team/db") {
		t.Error(all)
	}
	var details []view.Details
	if err := json.Unmarshal([]byte(files["unhealthy-volumes.json"]), &details); err != nil || len(details) != 2 || details[0].ID+details[1].ID != "42" {
		t.Errorf("want the blocked volume, then the degraded one: %v %s", err, files["unhealthy-volumes.json"])
	}
}

func TestBundleIsPrivateAndReplacesNothing(t *testing.T) {
	t.Chdir(t.TempDir())
	_, out, errs := forBundle().gabion(t, "support-bundle", "-o", "json")
	var v struct{ File string }
	if err := json.Unmarshal([]byte(out), &v); err != nil {
		t.Fatal(err, errs)
	}
	before, err := os.Stat(v.File)
	if err != nil || before.Mode() != 0o600 || !strings.HasPrefix(v.File, "gabion-support-") {
		t.Fatalf("%s: %v, %v", v.File, before, err)
	}
	testkit.Check(t, os.Symlink("absent", "link"))
	for _, path := range []string{v.File, "link"} {
		if code, _, errs := forBundle().gabion(t, "support-bundle", path); code != 1 || !says(errs, "already exists") {
			t.Errorf("%s: exit %d, %s", path, code, errs)
		}
	}
	if after, err := os.Stat(v.File); err != nil || after.Size() != before.Size() {
		t.Errorf("the refusal changed the file: %v", err)
	}
}

func TestBundleWithoutAServer(t *testing.T) {
	t.Parallel() // it waits for a server to start
	path, server := filepath.Join(t.TempDir(), "bundle"), "--server="+loopback.Address(t)
	if code, _, errs := new(fakeService).gabion(t, "support-bundle", path, server); code != 1 || !says(errs, "no metadata server listens") {
		t.Errorf("exit %d, %s", code, errs)
	}
	// The failed run has left no file behind.
	code, out, errs := new(fakeService).gabion(t, "support-bundle", path, server, "--metrics", serveText(t, "# TYPE gabion_raft_leader gauge\n"))
	if code != 0 || !says(out, "saved 2 of 3 parts") || !says(errs, "no metadata server listens") {
		t.Errorf("exit %d, %s%s", code, out, errs)
	}
}
