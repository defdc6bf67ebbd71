// Package nbd serves block devices over the NBD protocol: a fixed newstyle handshake, then a
// transmission phase that reads, executes and answers requests in batches. DESIGN.md describes the
// protocol support, goroutines, resource limits and reasons for closing a connection.
package nbd
