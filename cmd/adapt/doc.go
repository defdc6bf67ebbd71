// Package adapt connects packages that must not import each other. It implements the interfaces of
// the primary, the replica store, the CSI services and the kernel device manager, mostly on top of
// the metadata API. The binary, the simulator and in-process tests all use it.
package adapt
