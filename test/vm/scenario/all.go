// Package scenario contains the tests that run on a real kernel, written with the helpers of
// package lab.
package scenario

import (
	"slices"

	"github.com/gabion-storage/gabion/test/vm/lab"
)

// All is every scenario, in the order in which they run. Names are unique.
func All() []lab.Scenario {
	return slices.Concat(
		basic(),
		lifecycle(),
		space(),
		outage(),
		replicaFaults(),
		primary(),
		database(),
		snapshots(),
		kernelTLS(),
		failover(),
		slowOrDead(),
		refusals(),
		shared(),
		nfs(),
		device(),
		container(),
		filesystem(),
		filesystemPressure(),
		limits(),
		rateLimits(),
		encryption(),
		saturation(),
	)
}
