// Package primary serves volumes. It orders the requests of all connections, sends them to the
// replicas, and decides when to acknowledge them. Under a volume's grant it also performs takeover,
// allocation, resync, migration, snapshots, growth and detach.
//
// The decisions are made by core.Core, one pure state machine per open volume.
// This package is its driver: it supplies goroutines, time and I/O. Manager finds
// and opens volumes by export name. See DESIGN.md.
package primary
