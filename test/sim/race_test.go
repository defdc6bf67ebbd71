//go:build race

package sim

const (
	fixedRuns      = 8
	allocationStep = 4 // inject a fault at every fourth file operation of an allocation
)
