// Package link is the protocol between a primary and a replica on another node. Server exposes this
// node's replicas, and a Client is the primary's connection to one of them. DESIGN.md describes the
// frames, goroutines, resource limits and reasons for closing a connection.
package link
