package kernel

// Queue bounds the requests that a device has in flight. The zero value is the default.
//
// Deprecated: a Manager bounds no queue.
type Queue struct {
	Depth      int64 // requests per hardware queue; a device has one for each connection
	RequestKiB int64 // the largest read or write
}

// QueueSetter is a Kernel that can bound a device's queue.
//
// Deprecated: a Manager bounds no queue.
type QueueSetter interface {
	// SetQueue changes the queue of the device with this backend. It waits until the requests in
	// flight are answered. No other method may wait for it, and neither may the process's exit.
	SetQueue(index int, backend string, q Queue) error
}
