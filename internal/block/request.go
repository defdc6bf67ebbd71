package block

import (
	"fmt"

	"github.com/gabion-storage/gabion/internal/round"
)

// Op is a request's operation.
type Op uint8

const (
	OpRead Op = iota + 1
	OpWrite
	OpTrim  // zeroes the range and frees its space
	OpZero  // content becomes zeros; NoHole keeps the space allocated
	OpFlush // everything acknowledged before is durable
)

// Mutates reports whether the operation may change the content of its range.
func (o Op) Mutates() bool { return o == OpWrite || o == OpTrim || o == OpZero }

// String is the operation's name in logs, metrics and test scripts.
func (o Op) String() string {
	switch o {
	case OpRead:
		return "read"
	case OpWrite:
		return "write"
	case OpTrim:
		return "trim"
	case OpZero:
		return "zero"
	case OpFlush:
		return "flush"
	}
	return fmt.Sprintf("op(%d)", uint8(o))
}

// Request is one validated request of one stream. The stream owns the memory
// and reuses it; a Device keeps no reference after Complete.
type Request struct {
	Op     Op
	FUA    bool // durable before it is completed
	NoHole bool // OpZero: keep the range allocated
	Offset int64
	Length int64  // 0 for OpFlush; Offset+Length is within the size the stream was told
	Data   []byte // write: the payload; read: set by ReadBuffer
	Err    error  // the outcome, wrapping a sentinel of this package

	Stream Stream
	Cookie uint64 // the client's, opaque
	Start  int64  // monotonic nanoseconds at which it was parsed

	// Slot is the Device's own state of this request while it holds it.
	Slot any
}

// Status describes a part of a volume's address space for BLOCK_STATUS.
type Status struct {
	Length int64 // bytes, positive, a multiple of the minimum block
	Hole   bool  // nothing is allocated
	Zero   bool  // reads as zeros
}

// Info describes a Device to the client that opens it.
type Info struct {
	Size           int64 // bytes
	PreferredBlock int64 // bytes, a power of two: 4096 or 512
	ReadOnly       bool
	MultiConn      bool // a flush on one connection covers all
	// Resends means that the client (a kernel) resends, so requests that Disconnect drops get no
	// reply.
	Resends bool

	Served Served // the primary's answer to the stream's Attempt; zero if it checked none
	Census Census // with Served
	Term   Term   // for a patient client
}

// Device is an open volume as one stream uses it.
type Device interface {
	// Info may change its Size (growth) from call to call.
	Info() Info
	// Submit accepts the requests in order: each is queued in the range lock when Submit returns.
	// The slice is not retained. Work that cannot block runs inline and the rest is handed off.
	// Completions arrive through Stream.Complete, some before Submit returns.
	//
	// A stream must not call Submit again until the previous call has returned or called
	// Stream.Blocking, nor after Disconnect.
	//
	// In a handover, requests not yet started and all later ones complete with ErrMoved, in any
	// order, once the started ones have finished and all acknowledged data is durable. A resumable
	// stream also gets ErrMoved when a newer stream has written; it must then open the volume again.
	Submit(batch []*Request)
	// ForLoops returns the device as an event loop calls it, or nil if Submit may wait for a socket.
	// A loop does not call Submit, so a wrapper that overrides Submit must also override ForLoops.
	ForLoops() LoopDevice
	// Status appends descriptors of [off, off+length) to dst, at most limit of
	// them, covering at least its beginning. Adjacent descriptors differ.
	Status(dst []Status, off, length int64, limit int) ([]Status, error)
	// Disconnect completes with ErrShutdown the requests not yet sent to a replica. It returns when
	// the stream has no I/O in flight and all its requests are completed.
	Disconnect()
}

// LoopDevice is the part of a Device that an event loop calls.
type LoopDevice interface {
	// SubmitIn is a Submit that never blocks, and may leave I/O to the end of the round.
	SubmitIn(r *round.Round, batch []*Request)
}

// IO is an operation that a primary sends to a replica. It carries the generation for
// fencing and a sequence number, and the range lock has already ordered it.
type IO struct {
	Generation Generation
	Sequence   Sequence
	Op         Op // OpWrite, OpTrim or OpZero; if it is asynchronous, also OpRead or OpFlush
	NoHole     bool
	Offset     int64
	Length     int64
	Data       []byte // OpWrite and OpRead: Length bytes
}

// Completion receives the outcome of an asynchronous ("posted") operation.
type Completion interface {
	// Complete is called exactly once, from any goroutine, and must not block. Ownership of the IO
	// and its Data returns to the submitter.
	Complete(err error)
	// Settle follows the last Complete of a batch, and processes the results of the whole batch. It
	// runs on the same goroutine, and earlier completions get no Settle of their own, unless the
	// executor documents otherwise. Settle may start operations but must not wait for them, because
	// the same goroutine may have to complete them.
	Settle()
}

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
