// Package storagenode is `gabion server`. It assembles the metadata service, the disks, the
// primaries and the NBD server, and decides when this server hands over or resigns a volume.
// Server.steps lists the components in the order in which they start.
package storagenode
