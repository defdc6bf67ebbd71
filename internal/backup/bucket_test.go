package backup

import (
	"crypto/md5"
	"encoding/base64"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// bucket is an S3 service over a memory, without a network. It demands what Object Lock does.
type bucket struct {
	*memory
	turn    sync.Mutex
	classes map[string]string // the storage classes in listings, by key
	// intercept may answer a request in place of the service. Calls do not overlap.
	intercept func(w http.ResponseWriter, r *http.Request) bool
}

func s3Error(w http.ResponseWriter, status int, code string) {
	w.WriteHeader(status)
	fmt.Fprintf(w, `<?xml version="1.0" encoding="UTF-8"?><Error><Code>%s</Code></Error>`, code)
}

// likeAFile sets the headers that both an object and a web server's static page have.
func likeAFile(w http.ResponseWriter) {
	w.Header().Set("ETag", `"1"`)
	w.Header().Set("Last-Modified", "Mon, 02 Jan 2006 15:04:05 GMT")
}

// hang is a status that makes the bucket keep a request unanswered.
const hang = 999

func (b *bucket) RoundTrip(r *http.Request) (*http.Response, error) {
	w := httptest.NewRecorder()
	b.turn.Lock()
	if b.intercept == nil || !b.intercept(w, r) {
		b.serve(w, r)
	}
	b.turn.Unlock()
	if w.Code == hang {
		<-r.Context().Done()
	}
	return w.Result(), r.Context().Err()
}

func (b *bucket) serve(w http.ResponseWriter, r *http.Request) {
	key := strings.TrimPrefix(r.URL.Path, "/bucket/")
	switch data, found := b.objects[key]; {
	case r.URL.Query().Has("location"):
		fmt.Fprint(w, "<LocationConstraint/>")
	case r.URL.Query().Has("list-type"):
		b.writeListing(w, b.keys(r.URL.Query().Get("prefix")))
	case r.Method == http.MethodDelete:
		delete(b.objects, key)
		w.WriteHeader(http.StatusNoContent)
	case r.Method == http.MethodPut: // it ignores If-None-Match, as Google Cloud Storage may
		data, _ = io.ReadAll(r.Body)
		if sum := md5.Sum(data); r.Header.Get("Content-MD5") != base64.StdEncoding.EncodeToString(sum[:]) {
			s3Error(w, http.StatusBadRequest, "InvalidRequest")
			return
		}
		b.objects[key] = data
		likeAFile(w)
	case found:
		likeAFile(w)
		w.Write(data)
	default:
		s3Error(w, http.StatusNotFound, "NoSuchKey")
	}
}

func (b *bucket) writeListing(w http.ResponseWriter, keys []string) {
	fmt.Fprint(w, "<ListBucketResult><IsTruncated>false</IsTruncated>")
	for _, key := range keys {
		fmt.Fprintf(w, "<Contents><Key>%s</Key><Size>%d</Size><ETag>%q</ETag><StorageClass>%s</StorageClass></Contents>",
			key, len(b.objects[key]), versionOf(b.objects[key]), b.classes[key])
	}
	fmt.Fprint(w, "</ListBucketResult>")
}

// throughS3 returns the repository as a new process sees it in a bucket.
func (g *rig) throughS3() (*Repository, *bucket) {
	b := &bucket{memory: g.memory}
	s, err := newS3(Target{URL: "s3://bucket", Endpoint: "http://127.0.0.1"}, accessKeys{id: "id", secret: "secret"}, b)
	testkit.Check(g.t, err)
	r := g.template
	r.store = s
	return &r, b
}
