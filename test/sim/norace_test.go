//go:build !race

package sim

// These defaults keep `go test` to a few seconds.
const (
	fixedRuns      = 40
	allocationStep = 1
)
