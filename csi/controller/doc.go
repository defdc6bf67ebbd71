// Package controller implements the CSI Controller service on top of VolumeService, a small
// interface without gRPC types. It is stateless: any call may be repeated, concurrent, delayed, or
// sent to another instance of the driver.
package controller
