// Package block defines the types that all layers of the data plane share: ids, positions,
// monotonic counters, requests and errors. It imports only the standard library.
//
// Offsets, sizes and lengths are in bytes; an Index counts extents or extent groups. The counters
// (Generation, Version, CacheEpoch, SessionNumber, Sequence) start at 0, which means "none yet".
//
// # Names
//
// Some exported names, here and in the packages above, are frozen for compatibility and differ from
// the terms of the documentation:
//
//   - Copy: a replica.
//   - Run: an extent group, ExtentsPerRun consecutive extents that are placed together.
//   - Born, Birth: allocated, allocation.
//   - Marks: dirty bits, the write-intent bitmap of an extent.
//   - Cut: a snapshot or clone.
//   - Promise: a read lease.
//   - Patience: a timeout.
package block
