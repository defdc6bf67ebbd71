// Package process holds what the programs in the gabion binary share: common options, usage errors,
// readiness and metrics.
package process
