// Package upkeep improves and measures how images use the disk, and never changes their content:
// preallocation, defragmenting, unsharing, and the usage of chains.
package upkeep
