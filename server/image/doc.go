// Package image stores the replicas on one disk. Each is a sparse raw file with an index, which
// records the allocated extents and their dirty bits: the regions that may differ from other
// replicas. DESIGN.md specifies the format and explains why every crash point is safe.
// STRUCTURE.md describes the internal packages, which do most of the work.
//
// A Disk is one open instance of a disk, and an Image is one volume on it. Neither knows about
// grants: the layers above admit and order writes, with a fence and a range lock of 4 KiB
// granularity.
package image
