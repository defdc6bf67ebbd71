// Package device is what the images of one disk share: its directories, its space credit, its sync
// queue, its buffers, and the open instance that an I/O error ends. It knows nothing of volumes.
package device
