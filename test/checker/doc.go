// Package checker verifies the data read from a Gabion volume against the replies that its clients
// received. Both the real-process tests and the simulator use it.
//
// A Log counts the writes of every block. A write writes self-describing
// blocks, so that a read shows which write it saw; trims and zeroes have their
// count too and read as zeros. For each block the log keeps the writes that may
// still be seen:
//
//   - A write may be seen from its beginning. It ends when it is acknowledged,
//     or when it is certain that nothing of it can reach a disk any more.
//   - Once a write is acknowledged, all that had ended before it began are gone
//     for good; once a read returned a write, all others that had ended before
//     the read began are.
//
// A client that never has two writes to one block in flight gets a simple rule: a read returns any
// count from the newest acknowledged or already returned (the minimum) to the newest sent. Writes
// that overlap may take effect in either order, but that order must not change.
//
// A loss of unflushed data, reported to the client by the permanent refusal of its cache epoch,
// makes superseded writes visible again. The exceptions are writes superseded before the latest
// acknowledged flush began, and those overwritten by a durable write.
package checker
