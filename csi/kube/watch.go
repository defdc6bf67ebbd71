package kube

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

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
