// Package round lets an event loop collect the work of many requests, and start all of it together.
package round

// Queue holds work until it is submitted.
type Queue interface {
	// Submit starts the queued work, if there is any. It may block only if wait is set.
	Submit(wait bool)
}

// Round is one pass of an event loop over the connections that are ready. It belongs to the loop's
// goroutine, which must not block.
type Round struct {
	// Loop numbers the loops of a server. Queues that are separate for each loop scale with the cores.
	Loop int

	queues []Queue
}

// Defer submits a queue at the end of the round.
func (r *Round) Defer(q Queue) { r.queues = append(r.queues, q) }

// End submits the deferred queues, and begins the next round.
func (r *Round) End() {
	for _, q := range r.queues {
		q.Submit(false)
	}
	clear(r.queues)
	r.queues = r.queues[:0]
}
