// Package block defines the types that all layers of the data plane share: ids, positions,
// monotonic counters, requests and errors. It imports only the standard library.
//
// Offsets, sizes and lengths are in bytes; an Index counts extents or extent groups. The counters
// (Generation, Version, CacheEpoch, SessionNumber, Sequence) start at 0, which means "none yet".
package block
