package kube

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/fnv"
	"net/http"
	"net/url"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// Event is a Kubernetes Event object.
type Event struct {
	Kind           string    `json:"kind"`
	APIVersion     string    `json:"apiVersion"`
	Metadata       EventName `json:"metadata"`
	InvolvedObject Reference `json:"involvedObject"`
	Reason         string    `json:"reason"`
	Message        string    `json:"message"`
	Type           string    `json:"type"`
	Source         Source    `json:"source"`
	FirstTimestamp string    `json:"firstTimestamp"`
	LastTimestamp  string    `json:"lastTimestamp"`
	Count          int       `json:"count"`
}

// EventName is the identity of an event.
type EventName struct {
	Name      string `json:"name"`
	Namespace string `json:"namespace"`
}

// Reference names an object.
type Reference struct {
	Kind       string `json:"kind"`
	APIVersion string `json:"apiVersion"`
	Namespace  string `json:"namespace,omitempty"` // empty for a cluster-scoped object
	Name       string `json:"name"`
	UID        string `json:"uid"`
}

// Source identifies the component that reports an event.
type Source struct {
	Component string `json:"component"`
}

// Event types.
const (
	Normal  = "Normal"
	Warning = "Warning"
)

// Tell creates an event, which `kubectl describe` shows if the object's UID matches. Processes that
// report the same reason and message for the same occasion create only one event.
func (c *Client) Tell(ctx context.Context, object Reference, component, kind, reason, occasion, message string) error {
	h := fnv.New64a()
	fmt.Fprint(h, object.UID, reason, occasion, message)
	now := time.Now().UTC().Format(time.RFC3339)
	namespace := cmp.Or(object.Namespace, "default") // events of cluster-scoped objects belong there
	err := c.do(ctx, request{
		method: http.MethodPost, path: namespaced(namespace, "events"),
		body: Event{
			Kind: "Event", APIVersion: "v1", Metadata: EventName{Name: fmt.Sprintf("%s.%x", object.Name, h.Sum64()), Namespace: namespace},
			InvolvedObject: object, Reason: reason, Message: message, Type: kind, Source: Source{Component: component},
			FirstTimestamp: now, LastTimestamp: now, Count: 1,
		},
	}, nil)
	if errors.Is(err, block.ErrExists) {
		return nil
	}
	return err
}

// Events returns the events of a component that Kubernetes still has, in all namespaces.
func (c *Client) Events(ctx context.Context, component string) ([]Event, error) {
	query := url.Values{"fieldSelector": {"source=" + component}}
	return list[Event](ctx, c, "Event", request{method: http.MethodGet, path: []string{"api", "v1", "events"}, query: query})
}
