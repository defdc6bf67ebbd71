// Package node implements the CSI Node service. It keeps no authoritative state: each call reads
// the staged and published volumes from the kernel and the mount table, and completes or rolls back
// the work of an earlier call that was killed at any step. See DESIGN.md.
package node
