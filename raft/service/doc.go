// Package service implements the metadata API. It resolves names, chooses ids, tokens and times,
// dry-runs and commits commands, and waits for primaries to confirm them. The state machine is
// raft/metadata and its replication raft/consensus; see DESIGN.md.
package service
