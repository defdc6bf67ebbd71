// Package sim runs a small Gabion cluster as a deterministic discrete-event simulation: a seed
// reproduces a run exactly. The primary's core, the metadata state machine and the disk images are
// production code. Time, connections, links, the Raft log, the client and all faults are simulated.
// See DESIGN.md.
package sim
