package kube

import (
	"context"
	"errors"
	"fmt"
	"hash/fnv"
	"net/http"
	"time"

	"github.com/gabion-storage/gabion/server/block"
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

// Tell creates a node event, which `kubectl describe node` shows. Processes that report the same
// reason and message for the same occasion create only one event.
func (c *Client) Tell(ctx context.Context, n Node, component, kind, reason, occasion, message string) error {
	h := fnv.New64a()
	fmt.Fprint(h, n.Metadata.UID, reason, occasion, message)
	now := time.Now().UTC().Format(time.RFC3339)
	err := c.do(ctx, request{
		// Events of cluster-scoped objects belong in the default namespace.
		method: http.MethodPost, path: []string{"api", "v1", "namespaces", "default", "events"}, media: "application/json",
		body: Event{
			Kind: "Event", APIVersion: "v1", Metadata: EventName{Name: fmt.Sprintf("%s.%x", n.Metadata.Name, h.Sum64()), Namespace: "default"},
			InvolvedObject: Reference{Kind: "Node", APIVersion: "v1", Name: n.Metadata.Name, UID: n.Metadata.UID},
			Reason:         reason, Message: message, Type: kind, Source: Source{Component: component},
			FirstTimestamp: now, LastTimestamp: now, Count: 1,
		},
	}, nil)
	if errors.Is(err, block.ErrExists) {
		return nil
	}
	return err
}
