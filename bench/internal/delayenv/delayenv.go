// Package delayenv lets bench/delay tell the harness which network delay is in effect.
package delayenv

// RoundTrip is the environment variable that holds the time added to every round trip.
const RoundTrip = "BENCH_DELAY"
