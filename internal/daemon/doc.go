// Package daemon provides the infrastructure of a long-running process: ordered start and stop, the
// operator's HTTP endpoint (metrics, health, profiles, fault points), TCP and UNIX listeners,
// and the version.
//
// A Loop runs one goroutine until it is stopped. Group.Run starts one for each step that it stops,
// and waits for it up to the grace period. HTTP.Start runs one, plus one per connection; HTTP.Stop
// waits for them.
package daemon
