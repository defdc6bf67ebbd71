// Package consensus replicates a state machine with hashicorp/raft, which it
// alone imports. See DESIGN.md for the guarantees and the files.
package consensus
