package service

import "time"

// The limits and periods that the design files of raft/internal state. The tests check the service
// against these values.
const (
	// access
	strangerBytes        = 128 << 10
	strangerCalls        = 4
	strangerCallsPerHost = 2
	maxReviews           = 16
	maxKubernetesToken   = 16 << 10
	joinWindow           = time.Hour
	expiredKeyRetention  = 30 * day
	rotationGrace        = 10 * time.Second
	kubernetesWait       = 5 * time.Minute

	// diagnosis
	conditionsNamed = 20
	maxConditions   = 1000
	maxCauses       = 50
	slowAfter       = 5 * time.Second
	rotationOverdue = 10 * time.Minute

	// leader
	yieldUntil        = 5 * time.Second
	stableAfter       = 10 * time.Second
	firstHandoverWait = 2 * time.Second
	grantsAtOnce      = 8
	abandonedAfter    = time.Hour
	stallAttempts     = 4
	freshPlanVolumes  = 200
	scrubStuckAfter   = 15 * time.Minute
	restAfterCancel   = time.Hour
	minPartialRest    = time.Minute
	incidentWindow    = 7 * day

	// liveness
	defaultTrafficVolumes = 20
	trafficLifetime       = 5 * time.Second
	trafficSumLifetime    = 500 * time.Millisecond
)
