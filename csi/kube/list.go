package kube

import (
	"context"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
)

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
