//go:build race

package testkit

// Race is true under the race detector. Exhaustive tests then run a sample, and allocation tests
// skip, because the detector makes pools drop items. `make test` runs both in full.
const Race = true
