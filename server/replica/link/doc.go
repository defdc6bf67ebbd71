// Package link is the protocol between a primary and a replica on another node. Server exposes this
// node's replicas, and a Client is the primary's connection to one of them. DESIGN.md describes the
// frames, the flow control and the reasons for closing a connection.
//
// No lock is held while a Completion or a replica is called. Plain reads and writes allocate nothing.
package link
