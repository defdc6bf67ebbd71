package link

import (
	"fmt"
	"runtime"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/base/budget"
	"github.com/gabion-storage/gabion/internal/base/faultpoint"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/buffer"
)

// maxWorkers bounds the goroutines that may block on one replica, and so the cost of a hung disk.
const maxWorkers = 32

// job is a request that a Server is processing.
type job struct {
	request
	link     *conn          // whose replica executes it; on a trunk, another than the one that answers
	io       block.IO       // write, trim, zero; Data is the payload of any request
	reserved bool           // the replica holds space credit for io
	buf      *buffer.Buffer // the payload, then a read's data
	answer   []byte
	err      error
	then     *job // a write's chained sync
	next     *job

	payloadMemory, dataMemory budget.Grant
}

func (j *job) set(link *conn, r request, payload []byte) {
	j.link, j.request = link, r
	j.io = block.IO{
		Generation: r.generation, Sequence: block.Sequence(r.number), NoHole: r.flags&flagNoHole != 0,
		Offset: r.offset, Length: r.length, Data: payload,
	}
	switch r.op {
	case opWrite:
		j.io.Op = block.OpWrite
	case opTrim:
		j.io.Op = block.OpTrim
	case opZero:
		j.io.Op = block.OpZero
	}
}

// jobList is a queue of jobs, linked by next.
type jobList struct{ head, tail *job }

func (l *jobList) push(j *job) {
	if l.tail == nil {
		l.head = j
	} else {
		l.tail.next = j
	}
	l.tail = j
}

func (l *jobList) pop() *job {
	j := l.head
	if l.head = j.next; l.head == nil {
		l.tail = nil
	}
	j.next = nil
	return j
}

// admit counts a request against the window. Exceeding the window is a protocol error.
func (c *conn) admit(r *request) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.requests == maxRequests || c.bytes+r.weight() > maxBytes {
		return fmt.Errorf("%w: the client exceeded its flow-control window", block.ErrInvalid)
	}
	c.requests++
	c.bytes += r.weight()
	return nil
}

// handOver queues a request for the workers, which start on demand and exit when idle.
func (c *conn) handOver(j *job) {
	c.mu.Lock()
	c.queue.push(j)
	more := c.workers < maxWorkers || j.link != c // on a trunk, one volume must not occupy all workers
	if more {
		c.workers++
	}
	c.mu.Unlock()
	if more {
		go c.work()
	}
}

// runWorker is a worker goroutine.
func (c *conn) runWorker() {
	for j := c.take(); j != nil; j = c.take() {
		c.run(j)
	}
}

// run executes and answers a job, and then its chained sync.
func (c *conn) run(j *job) {
	sync := j.then
	if sync == nil {
		c.execute(j)
		return
	}
	j.then = nil
	began := time.Now()
	c.execute(j)
	c.execute(sync)
	c.relief.slow.Store(time.Since(began) > cacheTime)
}

func (c *conn) execute(j *job) {
	if j.err == nil {
		j.err = c.srv.cfg.Fault.Hit(faultpoint.LinkRequest, j.link.volume)
	}
	if j.err == nil {
		j.answer, j.err = j.link.do(j)
	}
	c.finish(j)
}

// faultArmed reports whether requests must go to a worker, which has the fault point.
func (c *conn) faultArmed() bool { return c.srv.cfg.Fault.Armed(faultpoint.LinkRequest, c.volume) }

// post queues a request for asynchronous execution at the reader's next submit, if the disk
// supports that. If it returns false, the request was not queued.
func (c *conn) post(j *job) bool {
	link := j.link
	if link.faultArmed() || j.err != nil || j.op != opRead && (j.op != opWrite || !j.reserved) {
		return false
	}
	if j.op == opRead {
		if !j.getData((*budget.Share).Try) {
			return false
		}
		j.makeRoom(&c.srv.pools)
	}
	c.mu.Lock()
	c.posted++
	c.mu.Unlock()
	reserved := j.reserved
	j.reserved = false // the replica releases it
	l := landings.Get().(*landing)
	l.c, l.j = c, j
	if link.copy.TryPost(&j.io, l) {
		if link == c {
			c.begun = true
		} else {
			c.round.Defer(link.copy)
		}
		return true
	}
	j.reserved = reserved
	if j.op == opRead {
		j.giveUpRoom(&c.srv.pools)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	l.end()
	return false
}

// makeRoom gives a read its buffer.
func (j *job) makeRoom(p *buffer.Pools) {
	if j.buf == nil {
		j.buf = p.Get(int(j.length))
		j.answer = j.buf.Data[:j.length]
		j.io.Op, j.io.Data = block.OpRead, j.answer
	}
}

// giveUpRoom takes back the buffer and the memory of a read that is about to queue for a worker,
// because all workers may be waiting for that memory.
func (j *job) giveUpRoom(p *buffer.Pools) {
	p.Put(j.buf)
	j.buf, j.answer, j.io.Data = nil, nil, nil
	j.dataMemory.Cancel()
}

// landing is the Completion of an asynchronous request.
type landing struct {
	c *conn
	j *job
}

var landings = sync.Pool{New: func() any { return new(landing) }}

// Complete implements block.Completion.
func (l *landing) Complete(err error) {
	c, sync := l.c, l.j.then
	l.j.err, l.j.then = err, nil
	c.mu.Lock()
	c.done.push(l.j)
	c.mu.Unlock()
	if sync != nil { // only now, so that the write is answered first
		c.handOver(sync)
	}
}

// Settle implements block.Completion.
func (l *landing) Settle() {
	c := l.c
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.answering {
		c.answering = true
		c.tryAnswer()
	}
	l.end()
}

// tryAnswer sends the replies of finished jobs; the caller has set c.answering. It leaves any send
// that may block to a goroutine, so that a stalled client cannot delay the disk's completions.
// Called with mu held, which it releases while sending.
func (c *conn) tryAnswer() {
	for sent := true; sent && c.done.head != nil && c.done.head.quick() && c.sending.TryLock(); {
		for c.done.head != nil && c.done.head.quick() && c.late.free() >= replySize+smallSize {
			j := c.done.pop()
			c.leaveWindow(j)
			c.layOut(j)
			c.drop(j)
		}
		c.mu.Unlock()
		c.in.heard.Store(false)
		if sent = c.late.trySend(c.stream); sent {
			c.sending.Unlock()
		}
		c.mu.Lock()
	}
	if c.done.head == nil && c.late.empty() {
		c.answering = false
		return
	}
	c.workers++
	go c.answerPosted()
}

// quick reports whether the job succeeded and its reply is small enough to copy into a batch.
func (j *job) quick() bool { return j.err == nil && len(j.answer) <= smallSize }

// end releases a landing, whether or not its request was started. Called with conn.mu held.
func (l *landing) end() {
	l.c.posted--
	l.c.ended.Broadcast()
	*l = landing{}
	landings.Put(l)
}

// take returns the next job. If it returns nil, it has unregistered the worker, which must exit.
func (c *conn) take() *job {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.queue.head == nil || c.over {
		c.workers--
		c.ended.Broadcast()
		return nil
	}
	return c.queue.pop()
}

// do executes a request, and may block indefinitely.
func (c *conn) do(j *job) (answer []byte, err error) {
	if !j.getData((*budget.Share).Take) {
		return nil, errNoMemory
	}
	switch j.op {
	case opRead:
		j.makeRoom(&c.srv.pools)
		return j.answer, c.copy.Read(j.generation, j.answer, j.offset)
	case opWrite, opTrim, opZero:
		if !j.reserved {
			if err := c.copy.Reserve(&j.io); err != nil {
				return nil, err
			}
		}
		j.reserved = false
		return nil, c.copy.Write(&j.io)
	}
	return c.control(j)
}

// control executes the less frequent operations. It is separate from do because its large stack
// frame would otherwise make every worker grow its stack for a write.
func (c *conn) control(j *job) (answer []byte, err error) {
	g, payload := j.generation, j.io.Data
	switch j.op {
	case opSeal:
		answer, err = c.seal(j)
	case opStoreStamp:
		err = c.storeStamp(j)
	case opPromise:
		err = c.copy.Promise(c.ctx, g)
	case opEndPromise:
		c.copy.EndPromise(g)
	case opBirth:
		err = c.copy.Birth(c.ctx, g, decodeRuns(payload))
	case opRestore:
		err = c.copy.Restore(c.ctx, g, decodeRuns(payload))
	case opArrive:
		err = c.copy.Arrive(c.ctx, g, decodeRuns(payload))
	case opSettle:
		runs := decodeRuns(payload)
		err = c.copy.Settle(c.ctx, g, runs[:j.number], runs[j.number:])
	case opCut:
		err = c.clone(j)
	case opStoreLayout:
		err = c.storeLayout(j)
	case opFinishCut:
		err = c.copy.FinishCut(c.ctx, g, decodeVolume(payload))
	case opEndCut:
		c.copy.EndCut(g, decodeVolume(payload))
	case opGrow:
		err = c.copy.Grow(c.ctx, g, j.length)
	case opSync, opChainedSync:
		err = c.copy.Sync(c.ctx, g)
	case opStatus:
		var list []block.Status
		list, err = c.copy.Status(nil, j.offset, j.length, int(j.number))
		answer = putStatus(list)
	case opClearMarks:
		err = c.clearMarks(j)
	case opMarks:
		var marks []block.ExtentMarks
		marks, err = c.copy.Marks(c.ctx, g)
		answer = putMarks(marks)
	case opDigest:
		sums := make([]uint64, digests(j.length))
		err = c.copy.Digest(c.ctx, g, j.number, j.offset, j.length, sums)
		answer = putSums(sums)
	case opFill, opOffer, opIsHole:
		answer, err = c.fill(j)
	case opInspect, opResolve, opStale:
		answer, err = c.verify(j)
	case opFetch:
		answer, err = c.fetch(j)
	case opCompare:
		answer, err = c.compare(j)
	}
	if err == nil && len(answer) > j.maxAnswer() {
		err = fmt.Errorf("%w: a reply of %d bytes", block.ErrTooLarge, len(answer))
	}
	return answer, err
}

func (c *conn) seal(j *job) ([]byte, error) {
	runs, stamp, err := splitStamp(j.io.Data, c.version)
	if err != nil {
		return nil, err
	}
	_, keeper := c.copy.(LayoutKeeper)
	s, err := c.copy.Seal(c.ctx, block.Seal{
		Generation: j.generation, Admitted: block.Generation(j.number), Heir: j.flags&flagHeir != 0,
		Size: j.length, Born: decodeRuns(runs), Moved: block.Generation(j.offset), Renew: j.flags&flagRenew != 0,
		Checksums: j.flags&flagChecksums != 0, Layouts: keeper && j.flags&flagLayouts != 0, Stamp: stamp,
	})
	if c.version < moveVersion {
		s.Unsettled = nil
	}
	return appendStamp(putSealed(s), s.Stamp, c.version), err
}

func (c *conn) clone(j *job) error {
	clone, err := decodeClone(&j.request, j.io.Data)
	if err != nil {
		return err
	}
	return c.copy.Cut(c.ctx, j.generation, clone)
}

// finish queues a job's reply. One goroutine at a time sends replies, including those of jobs that
// finish in the meantime.
func (c *conn) finish(j *job) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.done.push(j)
	if !c.answering {
		c.answering = true
		c.answerAll()
	}
}

// runAnswer is a goroutine that sends the replies that tryAnswer left. It counts as a worker.
func (c *conn) runAnswer() {
	if !c.late.empty() { // tryAnswer started this write and left c.sending locked
		c.sendLocked(&c.late)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.answerAll()
	c.workers--
	c.ended.Broadcast()
}

// answerAll sends replies until none is left, then clears c.answering. Called with mu held, which
// it releases while sending.
func (c *conn) answerAll() {
	for c.done.head != nil {
		// Let other finished workers join the batch: a socket write costs more than yielding.
		if c.workers > 1 {
			c.mu.Unlock()
			runtime.Gosched()
			c.mu.Lock()
		}
		batch := c.done.head
		c.done = jobList{}
		for j := batch; j != nil; j = j.next {
			c.leaveWindow(j)
		}
		c.mu.Unlock()
		c.answer(batch)
		c.mu.Lock()
	}
	c.answering = false
}

// leaveWindow removes a request from the window before the client can see its reply. Called with mu
// held.
func (c *conn) leaveWindow(j *job) {
	c.requests--
	c.bytes -= j.weight()
}

// answer sends the replies of a batch and releases its jobs.
func (c *conn) answer(batch *job) {
	for j := batch; j != nil; j = j.next {
		c.layOut(j)
	}
	c.send(&c.late)
	for batch != nil {
		j := batch
		batch = j.next
		c.drop(j)
	}
}

// layOut appends a job's reply to the output, which it flushes first if there is no room.
func (c *conn) layOut(j *job) {
	o := &c.late
	status, text := statusOf(j.err)
	data := j.answer
	if status != 0 {
		data = []byte(text)
	}
	n := replySize
	if len(data) <= smallSize {
		n += len(data)
	}
	if o.free() < n {
		c.send(o)
	}
	p := o.grow(n)
	(&reply{flags: c.flags(), cookie: j.cookie, status: status}).put(p, data)
	if copy(p[replySize:], data) < len(data) {
		o.refer(data)
	}
}

// drop releases a job's credit and memory, and returns the job to the pool.
func (c *conn) drop(j *job) {
	if j.reserved {
		j.link.copy.Release(&j.io)
	}
	if j.then != nil {
		c.drop(j.then)
	}
	c.srv.pools.Put(j.buf)
	j.payloadMemory.Release()
	j.dataMemory.Release()
	*j = job{}
	c.srv.jobs.Put(j)
}

// drain waits for started jobs and drops the queued ones.
func (c *conn) drain() {
	c.mu.Lock()
	c.over = true
	for c.workers+c.posted > 0 {
		c.ended.Wait()
	}
	if c.chained != nil {
		c.queue.push(c.chained)
	}
	rest := c.queue
	c.queue = jobList{}
	c.mu.Unlock()
	for rest.head != nil {
		c.drop(rest.pop())
	}
}
