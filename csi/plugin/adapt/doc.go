// Package adapt implements the interfaces of the CSI services and the kernel device manager, mostly
// on top of the metadata API.
package adapt
