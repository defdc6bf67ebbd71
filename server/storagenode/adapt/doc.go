// Package adapt implements the interfaces of the primary and the replica store on top of the metadata
// API, so that the data plane does not import the control plane. The server and the simulator both
// use it.
package adapt
