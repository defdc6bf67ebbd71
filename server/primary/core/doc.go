// Package core is the state machine of a volume's primary. It decides which replicas a request
// goes to, when it is acknowledged, and how replicas are fenced, repaired and replaced.
//
// The package is pure: it has no goroutines, locks, clock, I/O or randomness, and nothing depends on
// the order of a map. It passes replica handles to its driver but never calls them. Package primary
// drives it in production and test/sim drives it in simulation.
//
// See server/primary/DESIGN.md.
package core
