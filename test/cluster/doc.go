// Package cluster runs real `gabion server` processes on loopback, for tests and for the benchmark:
// start, kill, stop, pause, restart, and process statistics. Everything lives in a directory that
// the caller provides, and no process outlives the one that started it.
package cluster
