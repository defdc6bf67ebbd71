// Package kernel attaches volumes as /dev/nbdN through the kernel's nbd driver. It creates, resizes
// and removes devices, reconnects them when a server fails or stops responding, and rediscovers
// them from kernel state after a restart. DESIGN.md has the invariants and the order of steps.
//
// Manager is the entry point. It reaches the machine through Kernel and Dialer. Linux and TCP are
// the real implementations, and kerneltest has an in-memory fake. A zombie is a device that is
// disconnected but still open.
//
// Errors wrap sentinels of internal/block:
//
//   - ErrNotFound: the volume has no device here, or is not attached to this node
//   - ErrUnavailable: retry; the metadata service or a server is unreachable or unresponsive
//   - ErrInUse: the device is mounted, held or still open; the text names the user
//   - ErrPrecondition: the host or the device's state prevents it; the text names the remedy
//   - ErrExists: the volume has a device with different properties
//   - ErrCorrupt: the server's description of the volume contradicts the metadata or the device
//   - ErrUnknown: the kernel did not answer in time
package kernel
