package backup

import (
	"bytes"
	"context"
	"encoding/pem"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/minio/minio-go/v7"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/s3test"
)

// flakyProxy stands between a client and an S3 server, and spoils one request in every few.
type flakyProxy struct {
	server           http.Handler
	every            atomic.Int64 // 0: none
	requests, faults atomic.Int64
}

func (p *flakyProxy) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if every := p.every.Load(); every == 0 || p.requests.Add(1)%every != 0 {
		p.server.ServeHTTP(w, r)
		return
	}
	fault := p.faults.Add(1) % 4
	if fault == 0 {
		io.Copy(io.Discard, r.Body)
		http.Error(w, "<Error><Code>SlowDown</Code></Error>", http.StatusServiceUnavailable)
		return
	}
	response := httptest.NewRecorder() // the request takes effect
	p.server.ServeHTTP(response, r)
	switch fault {
	case 1:
		http.Error(w, "<html>upstream failed</html>", http.StatusInternalServerError)
		return
	case 2: // the response breaks off
		maps.Copy(w.Header(), response.Header())
		w.WriteHeader(response.Code)
		w.Write(response.Body.Bytes()[:response.Body.Len()/2])
		http.NewResponseController(w).Flush()
	}
	panic(http.ErrAbortHandler)
}

// startProxy returns a target that reaches the server through a proxy with TLS.
func startProxy(t *testing.T, s *s3test.Server) (*flakyProxy, Target) {
	upstream, err := url.Parse(s.Endpoint)
	testkit.Check(t, err)
	proxy := &flakyProxy{server: httputil.NewSingleHostReverseProxy(upstream)}
	server := httptest.NewUnstartedServer(proxy)
	server.Config.ErrorLog = slog.NewLogLogger(slog.DiscardHandler, slog.LevelError)
	server.StartTLS()
	t.Cleanup(server.Close)
	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})
	return proxy, Target{URL: "s3://" + s.Bucket + "/site/one", Endpoint: server.URL, CAFile: writeFile(t, string(ca)), CredentialsFile: s.CredentialsFile}
}

func openQuickly(t *testing.T, target Target) *Repository {
	r, err := OpenOrCreate(t.Context(), target)
	testkit.Check(t, err)
	r.store.(*s3Store).backoff, r.checkpointPause = time.Millisecond, 0
	return r
}

func TestS3Store(t *testing.T) {
	server := s3test.Start(t)
	proxy, target := startProxy(t, server)
	checkStore(t, openQuickly(t, Target{URL: "s3://" + server.Bucket, Endpoint: server.Endpoint, CredentialsFile: server.CredentialsFile}).store)
	flaky := openQuickly(t, target)
	proxy.every.Store(2)
	checkStore(t, flaky.store)
	proxy.every.Store(0)

	for _, c := range []struct {
		edit     func(*Target)
		sentinel error
		remedy   string
	}{
		{func(t *Target) { t.URL = "s3://absent" }, block.ErrPrecondition, "create the bucket"},
		{func(t *Target) { t.URL += "/empty" }, block.ErrNotFound, "no backup repository"},
		{func(t *Target) { t.CAFile = "" }, block.ErrPermission, "CA file"},
		{func(t *Target) { t.CAFile = server.CredentialsFile }, block.ErrInvalid, "no PEM"},
		{func(t *Target) { t.Endpoint = strings.TrimPrefix(server.Endpoint, "http://") }, block.ErrInvalid, "http or https"},
		{func(t *Target) { t.CredentialsFile = "" }, block.ErrPermission, "credentials"},
	} {
		t.Setenv("AWS_ACCESS_KEY_ID", server.AccessKey)
		t.Setenv("AWS_SECRET_ACCESS_KEY", "wrong"+server.SecretKey)
		wrong := target
		c.edit(&wrong)
		_, err := Open(t.Context(), wrong)
		if expectError(t, err, c.sentinel, c.remedy); strings.Contains(err.Error(), server.SecretKey) {
			t.Errorf("%v reveals the secret key", err)
		}
		t.Log(err)
	}
}

func TestS3BackupsSurviveErrorsAndLongListings(t *testing.T) {
	server := s3test.Start(t)
	proxy, target := startProxy(t, server)
	target.KeyFile = writeFile(t, testSecret)
	r, ctx := openQuickly(t, target), t.Context()
	proxy.every.Store(17)

	snapshots := []sparse{{}, {}}
	for chunk := range int64(1100) {
		snapshots[0][chunk] = fmt.Sprint("old ", chunk)
		snapshots[1][chunk] = snapshots[0][chunk]
		if chunk%100 == 0 {
			snapshots[1][chunk] = fmt.Sprint("new ", chunk)
		}
	}
	// An outage ends the first attempt, and the second resumes it.
	source := &sparseSource{history: snapshots}
	_, err := r.Create(ctx, snapshotOf(0), source, CreateOptions{Progress: func(p Progress) error {
		if p.Offset == 500*chunkSize {
			proxy.every.Store(1)
		}
		return nil
	}})
	expectError(t, err, block.ErrUnavailable)
	proxy.every.Store(17)
	first, err := r.Create(ctx, snapshotOf(0), source, CreateOptions{})
	if testkit.Check(t, err); source.reads.Load() > 1100+16+maxWindow {
		t.Errorf("the two attempts read %d chunks", source.reads.Load())
	}
	second, err := r.Create(ctx, snapshotOf(1), &sparseSource{history: snapshots, n: 1}, CreateOptions{})
	if testkit.Check(t, err); second.Base != first.ID {
		t.Fatalf("got %+v", second)
	}

	_, err = r.Delete(ctx, first.ID, nil)
	testkit.Check(t, err)
	expectContent(t, r, second.ID, snapshots[1])
	objects := listAll(t, r.store, dataRoot)
	if len(objects) != 1100+11+3 { // chunks, patches, two shards and the root
		t.Fatalf("%d data objects remain", len(objects))
	}

	expectDamageIsNamed(t, server, r, second.ID, objects)
	_, err = r.Delete(ctx, second.ID, nil)
	testkit.Check(t, err)
	var left []string
	for info := range server.Client.ListObjectsIter(ctx, server.Bucket, minio.ListObjectsOptions{Recursive: true}) {
		testkit.Check(t, info.Err)
		left = append(left, info.Key)
	}
	if len(left) != 2 || left[1] != "site/one/"+configKey || proxy.faults.Load() < 200 {
		t.Fatalf("after %d faults, the bucket holds %v", proxy.faults.Load(), left)
	}
}

// expectDamageIsNamed removes one chunk of a backup and overwrites another.
func expectDamageIsNamed(t *testing.T, server *s3test.Server, r *Repository, id string, objects []object) {
	var chunks []string
	for _, o := range objects {
		if o.size < 100 && !strings.Contains(o.key, "/root/") {
			chunks = append(chunks, o.key)
		}
	}
	ctx, gone, garbled := context.Background(), chunks[0], chunks[len(chunks)-1]
	testkit.Check(t, server.Client.RemoveObject(ctx, server.Bucket, "site/one/"+gone, minio.RemoveObjectOptions{}))
	_, err := server.Client.PutObject(ctx, server.Bucket, "site/one/"+garbled, bytes.NewReader(make([]byte, 60)), 60, minio.PutObjectOptions{})
	testkit.Check(t, err)
	report, err := r.Verify(ctx, id, nil)
	if expectError(t, err, block.ErrCorrupt, gone); report.Damaged != 2 || report.Damage[1].Object != garbled {
		t.Fatalf("got %+v", report)
	}
}
