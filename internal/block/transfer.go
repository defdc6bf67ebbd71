package block

// Wait says what the goroutine that executes a transfer may wait for.
type Wait uint8

const (
	// WaitForAll blocks for as long as the transfer takes.
	WaitForAll Wait = iota
	// WaitForMemory only copies from or into the page cache. A write may wait for memory or for
	// write-back, but not for a sync.
	WaitForMemory
	// WaitForNothing posts the transfer: the replica's next Submit passes it to the kernel.
	WaitForNothing
)

// Transfer is a read or a mutation on its way from a disk's scheduler to the content of an image.
//
// Each layer's Execute reports whether it has accepted the transfer, which it always does with
// WaitForAll. An accepted mutation returns its space credit, even if it fails. A declined transfer
// has no error and keeps its credit. It has no effect, except that a read's data is undefined.
type Transfer struct {
	IO   *IO
	Wait Wait
	// Done is set only with WaitForNothing. It receives the result of an accepted transfer, and is
	// then settled, on another goroutine or in Submit.
	Done Completion
	// Commit says that a sync is going to follow the write. A posted write may then become durable
	// before it completes, so that the replica's TrySync succeeds.
	Commit bool
}
