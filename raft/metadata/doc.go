// Package metadata is the cluster's replicated state machine. It records nodes, disks, volumes,
// extent groups, replicas, attachments and grants. It is pure: it turns a command and its log
// index into a new state and events, without clocks, randomness, map order or I/O, so every server
// reaches the same state. DESIGN.md has the common rules and the snapshot format.
//
// One goroutine applies commands; any number may read Views, which are immutable. Objects returned
// by a View or a Result are shared and must not be modified.
package metadata
