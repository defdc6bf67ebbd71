// Package replica owns the disks of a storage node and offers their replicas (type Replica) to
// primaries. It fences stale primaries, grants read leases, and deletes a replica only when the
// metadata proves that it is no longer needed. See DESIGN.md.
package replica
