// Package fence lets the pods of a dead node restart elsewhere. It revokes the node's attachments,
// then taints the node out-of-service. DESIGN.md describes the states and why two nodes never write
// to one volume.
//
// Run starts goroutines for individual nodes and waits for them.
package fence
