// Package controller implements the CSI Controller, GroupController and SnapshotMetadata services on
// the metadata API. It is stateless: any call may be repeated, concurrent, delayed, or sent to another
// instance of the driver.
//
// Sizes in the metadata API include the header of an encrypted volume, and sizes in CSI do not.
package controller
