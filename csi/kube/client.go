// Package kube is a minimal Kubernetes API client for nodes and their taints, events, claims with
// their volumes and classes, ConfigMaps, token reviews, and a StatefulSet with its pods. It uses
// plain HTTP and JSON, because client-go would more than double the size of a binary that also runs
// outside Kubernetes.
//
// Its only goroutines are those of net/http, which Close stops.
package kube

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

const (
	callLimit = 10 * time.Second // for one call
	maxAnswer = 256 << 20        // bytes; 5,000 nodes have some 100 MB
)

// Client is a client of one API server. It is safe for concurrent use.
//
// Errors wrap a sentinel of block: ErrNotFound; ErrStale, the object changed since
// it was read; ErrExists; ErrPermission, naming the verb and the resource;
// ErrInvalid; ErrUnavailable, try again.
type Client struct {
	base  *url.URL
	http  *http.Client
	token func() (string, error) // called for each request, because tokens rotate
}

// Close ends idle connections.
func (c *Client) Close() error {
	c.http.CloseIdleConnections()
	return nil
}

// request describes one API call.
type request struct {
	method string
	path   []string // segments, escaped when the URL is built
	query  url.Values
	body   any // nil: none
}

// do makes a call and decodes its answer into out, if that is not nil.
func (c *Client) do(ctx context.Context, r request, out any) error {
	ctx, cancel := context.WithTimeout(ctx, callLimit)
	defer cancel()
	answer, err := c.open(ctx, r)
	if err != nil {
		return err
	}
	body, err := c.read(answer)
	if err != nil || out == nil {
		return err
	}
	if err := json.Unmarshal(body, out); err != nil {
		return fmt.Errorf("%w: the Kubernetes API at %s did not return the expected JSON: %w", block.ErrCorrupt, c.base.Host, err)
	}
	return nil
}

// get returns the current version of an object.
func get[T any](ctx context.Context, c *Client, path ...string) (object T, err error) {
	err = c.do(ctx, request{method: http.MethodGet, path: path}, &object)
	return object, err
}

// fields is a JSON object in a request.
type fields = map[string]any

// patch merges fields into an object. A nil value removes its field.
func (c *Client) patch(ctx context.Context, changes fields, path ...string) error {
	return c.do(ctx, request{method: http.MethodPatch, path: path, body: changes}, nil)
}

func namespaced(namespace string, path ...string) []string {
	return append([]string{"api", "v1", "namespaces", namespace}, path...)
}

// open makes a call, and returns the body of a successful answer.
func (c *Client) open(ctx context.Context, r request) (io.ReadCloser, error) {
	in, err := c.build(ctx, r)
	if err != nil {
		return nil, err
	}
	answer, err := c.http.Do(in)
	if err != nil {
		if u, ok := errors.AsType[*url.Error](err); ok {
			err = u.Err // without the URL
		}
		return nil, c.unanswered(err)
	}
	if answer.StatusCode < 300 {
		return answer.Body, nil
	}
	body, err := c.read(answer.Body)
	if err != nil {
		return nil, err
	}
	return nil, refusal(answer.StatusCode, body)
}

// read consumes and closes the body of an answer.
func (c *Client) read(answer io.ReadCloser) ([]byte, error) {
	defer answer.Close()
	body, err := io.ReadAll(io.LimitReader(answer, maxAnswer))
	if err != nil {
		return nil, c.unanswered(err)
	}
	return body, nil
}

// unanswered reports a transport error and closes the idle connections: if the API server's
// machine has died, each of them would cost another call its whole timeout.
func (c *Client) unanswered(err error) error {
	c.http.CloseIdleConnections()
	return fmt.Errorf("%w: the Kubernetes API at %s: %w", block.ErrUnavailable, c.base.Host, err)
}

func (c *Client) build(ctx context.Context, r request) (*http.Request, error) {
	var body io.Reader
	if r.body != nil {
		b, err := json.Marshal(r.body)
		if err != nil {
			return nil, fmt.Errorf("%w: preparing a Kubernetes API request: %w", block.ErrInvalid, err)
		}
		body = bytes.NewReader(b)
	}
	to := c.base.JoinPath()
	for _, part := range r.path {
		to = to.JoinPath(url.PathEscape(part))
	}
	to.RawQuery = r.query.Encode()
	in, err := http.NewRequestWithContext(ctx, r.method, to.String(), body)
	if err != nil {
		return nil, fmt.Errorf("%w: preparing a Kubernetes API request: %w", block.ErrInvalid, err)
	}
	token, err := c.token()
	if err != nil {
		return nil, err
	}
	if token != "" {
		in.Header.Set("Authorization", "Bearer "+token)
	}
	in.Header.Set("Accept", "application/json")
	in.Header.Set("User-Agent", "gabion")
	if r.method == http.MethodPatch {
		in.Header.Set("Content-Type", "application/merge-patch+json")
	} else if body != nil {
		in.Header.Set("Content-Type", "application/json")
	}
	return in, nil
}

// refusal converts an HTTP error response. It keeps the API server's message, which names the
// object and the rejected operation.
func refusal(code int, body []byte) error {
	var status struct{ Message, Reason string }
	if err := json.Unmarshal(body, &status); err != nil || status.Message == "" {
		status.Message = http.StatusText(code)
	}
	sentinel := block.ErrUnavailable
	switch {
	case code == http.StatusNotFound:
		sentinel = block.ErrNotFound
	case code == http.StatusConflict && status.Reason == "AlreadyExists":
		sentinel = block.ErrExists
	case code == http.StatusConflict:
		sentinel = block.ErrStale
	case code == http.StatusUnauthorized, code == http.StatusForbidden:
		sentinel = block.ErrPermission
	case code >= 400 && code < 500 && code != http.StatusTooManyRequests && code != http.StatusRequestTimeout:
		sentinel = block.ErrInvalid
	}
	return fmt.Errorf("%w: the Kubernetes API returned %d: %.500s", sentinel, code, strings.TrimSpace(status.Message))
}

// listAll returns all current objects of a kind that have the labels.
func listAll[T any](ctx context.Context, c *Client, kind string, labels map[string]string, path ...string) ([]T, error) {
	var terms []string
	for _, key := range slices.Sorted(maps.Keys(labels)) {
		terms = append(terms, key+"="+labels[key])
	}
	r := request{method: http.MethodGet, path: path}
	if len(terms) > 0 {
		r.query = url.Values{"labelSelector": {strings.Join(terms, ",")}}
	}
	return list[T](ctx, c, kind, r)
}

// list makes a request for a list. Callers act on what it lacks, so any other answer than one
// complete list is an error.
func list[T any](ctx context.Context, c *Client, kind string, r request) ([]T, error) {
	var list struct {
		Kind     string
		Metadata struct{ Continue string }
		Items    []T
	}
	if err := c.do(ctx, r, &list); err != nil {
		return nil, err
	}
	if list.Kind != kind+"List" || list.Metadata.Continue != "" {
		return nil, fmt.Errorf("%w: the Kubernetes API at %s did not return a complete %sList", block.ErrCorrupt, c.base.Host, kind)
	}
	return list.Items, nil
}

// watchLength is how long the API server is asked to serve a watch.
const watchLength = 10 * time.Minute

// watch calls visit with every object of a kind, and then with each change. A deletion is a change
// that has the object's last state. It returns nil when the API server ends the watch.
func watch[T any](ctx context.Context, c *Client, visit func(T), path ...string) error {
	ctx, cancel := context.WithTimeout(ctx, watchLength+callLimit)
	defer cancel()
	query := url.Values{"watch": {"true"}, "timeoutSeconds": {fmt.Sprint(watchLength.Seconds())}}
	body, err := c.open(ctx, request{method: http.MethodGet, path: path, query: query})
	if err != nil {
		return err
	}
	defer body.Close()
	return readEvents(body, visit)
}

func readEvents[T any](r io.Reader, visit func(T)) error {
	limited := &io.LimitedReader{R: r}
	for events := json.NewDecoder(limited); ; {
		var event struct {
			Type   string
			Object json.RawMessage
		}
		limited.N = maxAnswer
		if err := events.Decode(&event); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return fmt.Errorf("%w: a watch of the Kubernetes API: %w", block.ErrUnavailable, err)
		}
		if event.Type == "ERROR" {
			return refusal(http.StatusInternalServerError, event.Object)
		}
		var object T
		if err := json.Unmarshal(event.Object, &object); err != nil {
			return fmt.Errorf("%w: a watch of the Kubernetes API did not return the expected JSON: %w", block.ErrCorrupt, err)
		}
		visit(object)
	}
}
