package backup

import (
	"bytes"
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// wrongAnswer reports false for a request that it does not fit.
type wrongAnswer func(b *bucket, w http.ResponseWriter, r *http.Request) bool

func page(status int, text string) wrongAnswer {
	return func(_ *bucket, w http.ResponseWriter, _ *http.Request) bool {
		likeAFile(w)
		w.WriteHeader(status)
		fmt.Fprint(w, text)
		return true
	}
}

func shortListing(shorten func(keys []string) []string) wrongAnswer {
	return func(b *bucket, w http.ResponseWriter, r *http.Request) bool {
		if !r.URL.Query().Has("list-type") {
			return false
		}
		b.writeListing(w, shorten(b.keys(r.URL.Query().Get("prefix"))))
		return true
	}
}

func wrongAnswers() map[string]wrongAnswer {
	return map[string]wrongAnswer{
		"an HTML page":     page(http.StatusOK, "<html><body>Back soon</body></html>"),
		"an error as 200":  page(http.StatusOK, "<Error><Code>InternalError</Code></Error>"),
		"a text":           page(http.StatusOK, "Back soon"),
		"a plain 404":      page(http.StatusNotFound, "404 page not found"),
		"a false absence":  page(http.StatusNotFound, "<Error><Code>NoSuchKey</Code></Error>"), // or ENOENT
		"a hang":           page(hang, ""),
		"an empty listing": shortListing(func([]string) []string { return nil }),
		"half a listing":   shortListing(func(keys []string) []string { return keys[:len(keys)/2] }),
	}
}

// operation returns the backups that it made and that it deleted, as far as it reported success.
type operation func(r *Repository) (made, deleted []string, err error)

// retention keeps two finished backups, and no unfinished one.
func retention(r *Repository) (_, deleted []string, err error) {
	all, err := r.List(context.Background(), "volume")
	good := 0
	for _, b := range slices.Backward(all) {
		if b.State == Finished {
			good++
		}
		if b.State == Unfinished || b.State == Finished && good > 2 {
			if _, err := r.Delete(context.Background(), b.ID, nil); err != nil {
				return nil, deleted, err
			}
			deleted = append(deleted, b.ID)
		}
	}
	return nil, deleted, err
}

func TestWrongAnswerAtEachRequest(t *testing.T) {
	stride := 1
	if testkit.Race {
		stride = 7
	}
	g := newRig(t, nil)
	ids := []string{g.create(0).ID, g.create(1).ID, g.create(2).ID}
	g.check() // sets up the codec's channels outside the bubbles
	for name, c := range map[string]struct {
		run  operation
		kept []string
	}{
		"create": {func(r *Repository) (made, _ []string, err error) {
			if err := initialize(context.Background(), r.store, nil, 4, formatOf(t)); err != nil {
				return nil, nil, err
			}
			b, err := create(r, 3)
			if err == nil {
				made = []string{b.ID}
			}
			return made, nil, err
		}, ids},
		"delete": {func(r *Repository) (_, deleted []string, err error) {
			if _, err = r.Delete(context.Background(), ids[0], nil); err == nil {
				deleted = ids[:1]
			}
			return nil, deleted, err
		}, ids[1:]},
		"retention": {retention, ids[1:]},
	} {
		for kind, answer := range wrongAnswers() {
			t.Run(name+"/"+kind, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					for n := 0; answerWrongly(&rig{g.clone(), t, g.template}, n, answer, c.run, c.kept); {
						n += stride
					}
				})
			})
		}
	}
}

// answerWrongly spoils the nth request that the answer fits, and reports whether there was one.
func answerWrongly(g *rig, n int, answer wrongAnswer, run operation, kept []string) bool {
	r, b := g.throughS3()
	spoiled := ""
	b.intercept = func(w http.ResponseWriter, request *http.Request) bool {
		if answer(b, httptest.NewRecorder(), request) {
			if n--; n == -1 {
				spoiled = request.Method + " " + request.URL.String()
				return answer(b, w, request)
			}
		}
		return false
	}
	made, deleted, err := run(r)
	defer func() {
		if g.t.Failed() {
			g.t.Logf("at %s, with error %v", spoiled, err)
		}
	}()
	if spoiled == "" {
		testkit.Check(g.t, err)
	}
	if !bytes.Equal(g.objects[configKey], r.config) {
		g.t.Fatal("the repository was initialized again")
	}
	if slices.ContainsFunc(g.list(), func(b Backup) bool { return slices.Contains(deleted, b.ID) }) {
		g.t.Fatal("a deleted backup is listed")
	}
	g.check(slices.Concat(kept, made)...)
	return spoiled != ""
}

func TestLastingWrongAnswersAboutOneBackup(t *testing.T) {
	g := newRig(t, nil)
	first, second := g.create(0), g.create(1)
	owner := second.ID[9:]
	absent := func(kinds ...string) wrongAnswer {
		return func(b *bucket, w http.ResponseWriter, r *http.Request) bool {
			return slices.ContainsFunc(kinds, func(kind string) bool { return strings.HasSuffix(r.URL.Path, owner+kind) }) &&
				wrongAnswers()["a false absence"](b, w, r)
		}
	}
	for name, answer := range map[string]wrongAnswer{
		"unlisted": shortListing(func(keys []string) []string {
			return slices.DeleteFunc(keys, func(key string) bool { return strings.Contains(key, owner+".") })
		}),
		"no manifest": absent(".manifest"),
		"no records":  absent(".manifest", ".start"),
	} {
		t.Run(name, func(t *testing.T) {
			g := &rig{g.clone(), t, g.template}
			g.template.collectBatch = 1
			g.dropSummary(testkit.Must(parseID(second.ID)))
			r, b := g.throughS3()
			b.intercept = func(w http.ResponseWriter, r *http.Request) bool { return answer(b, w, r) }
			_, _, _ = retention(r)
			if _, err := r.Delete(t.Context(), first.ID, nil); err == nil {
				t.Error("the deletion reports no problem")
			}
			g.check(second.ID)
		})
	}
}

func TestLastingOutageNamesTheTarget(t *testing.T) {
	g := newRig(t, nil)
	id := g.create(0).ID
	for _, kind := range []string{"an HTML page", "an error as 200", "a plain 404", "a hang"} {
		synctest.Test(t, func(t *testing.T) {
			r, b := g.throughS3()
			b.intercept = func(w http.ResponseWriter, request *http.Request) bool {
				return strings.Contains(request.URL.Path, dataRoot) && wrongAnswers()[kind](b, w, request)
			}
			began := time.Now()
			_, err := r.Verify(t.Context(), id, nil)
			if expectError(t, err, block.ErrUnavailable, "s3://bucket/"); time.Since(began) > 5*time.Minute {
				t.Errorf("%s: failed after %v", kind, time.Since(began))
			}
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			_, err = r.Verify(ctx, id, nil)
			expectError(t, err, context.DeadlineExceeded)
		})
	}
	g.check(id)
}

func TestDeleteFreesAFullBucket(t *testing.T) {
	g := newRig(t, nil)
	first, second := g.create(0), g.create(3)
	for code, status := range map[string]int{"QuotaExceeded": 403, "XMinioAdminBucketQuotaExceeded": 400, "XMinioStorageFull": 507} {
		g := g.fork()
		r, b := g.throughS3()
		b.intercept = func(w http.ResponseWriter, r *http.Request) bool {
			if r.Method == http.MethodPut {
				s3Error(w, status, code)
			}
			return r.Method == http.MethodPut
		}
		_, err := r.Delete(t.Context(), first.ID, nil)
		testkit.Check(t, err)
		g.check(second.ID)
		_, err = r.Delete(t.Context(), second.ID, nil)
		if testkit.Check(t, err); len(g.leftovers()) > 0 {
			t.Errorf("%s: objects remain: %v", code, g.keys(""))
		}
	}
}

// As TestFrozenDeleteSparesLaterBackups, but the frozen collection cannot write its marker.
func TestFrozenDeleteOnAFullTargetSparesLaterBackups(t *testing.T) {
	g := newRig(t, nil)
	first, second := g.create(0), g.create(1)
	var kept string
	everyRequest(g, freeze(func(g *rig) {
		kept = g.create(2).ID
		g.delete(second.ID)
	}), func(g *rig, h hook) {
		kept = second.ID
		_, err := g.process(full(h)).Delete(t.Context(), first.ID, nil)
		testkit.Check(t, err)
		g.check(kept)
	})
}

func TestRegionIsLearnedFromAnError(t *testing.T) {
	t.Setenv("AWS_REGION", "")
	t.Setenv("AWS_DEFAULT_REGION", "")
	r, b := newRig(t, nil).throughS3()
	b.intercept = func(w http.ResponseWriter, r *http.Request) bool {
		switch {
		case r.URL.Query().Has("location"):
			s3Error(w, http.StatusForbidden, "AccessDenied")
		case !strings.Contains(r.Header.Get("Authorization"), "/eu-west-1/"):
			w.Header().Set("X-Amz-Bucket-Region", "eu-west-1")
			s3Error(w, http.StatusBadRequest, "AuthorizationHeaderMalformed")
		default:
			return false
		}
		return true
	}
	_, err := r.List(t.Context(), "")
	testkit.Check(t, err)
}

func TestAddressOfABucket(t *testing.T) {
	t.Setenv("AWS_ENDPOINT_URL_S3", "")
	t.Setenv("AWS_ENDPOINT_URL", "")
	for _, c := range []struct{ endpoint, addressing, want string }{
		{"", "", "bucket.s3.dualstack.eu-west-1.amazonaws.com/key"},
		{"s3.eu-west-1.amazonaws.com", "auto", "bucket.s3.eu-west-1.amazonaws.com/key"},
		{"s3.dualstack.eu-west-1.amazonaws.com", "path", "s3.dualstack.eu-west-1.amazonaws.com/bucket/key"},
		{"s3.example", "", "s3.example/bucket/key"},
		{"s3.example", "virtual", "bucket.s3.example/key"},
	} {
		got := ""
		b := &bucket{intercept: func(w http.ResponseWriter, r *http.Request) bool {
			got = r.URL.Host + r.URL.Path
			w.WriteHeader(http.StatusNoContent)
			return true
		}}
		s, err := newS3(Target{URL: "s3://bucket", Endpoint: c.endpoint, Region: "eu-west-1", Addressing: c.addressing}, accessKeys{}, b)
		testkit.Check(t, err)
		if testkit.Check(t, s.remove(t.Context(), "key")); got != c.want {
			t.Errorf("%+v: got %s", c, got)
		}
	}
	for _, target := range []Target{
		{URL: "s3://bucket", Addressing: "dns"},
		{URL: "s3://bucket", Addressing: "virtual", Endpoint: "http://[::1]:9000"},
		{URL: "/backups", Addressing: "path"},
	} {
		expectError(t, target.Validate(), block.ErrInvalid, "addressing")
	}
}

func FuzzAnswer(f *testing.F) {
	f.Add([]byte(`<?xml version="1.0"?><ListBucketResult>`))
	f.Add([]byte("<html>"))
	list, get := httptest.NewRequest(http.MethodGet, "/?list-type=2", nil), httptest.NewRequest(http.MethodGet, "/key", nil)
	f.Fuzz(func(t *testing.T, body []byte) {
		ok := &http.Response{StatusCode: http.StatusOK}
		if fromS3(list, ok, body) && !bytes.Contains(body, []byte("ListBucket")) {
			t.Error("it passes as a listing")
		}
		if !fromS3(get, ok, append([]byte(magic), body...)) {
			t.Error("an object is refused")
		}
	})
}
