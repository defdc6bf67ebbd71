// Package adapt implements the interfaces of the Node service and the kernel device manager, on
// top of the metadata API and the kernel's devices.
package adapt
