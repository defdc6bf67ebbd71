package nbd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/nbd/wire"
)

// moveState lets a connection outlive its Device when the volume is handed over to another server;
// see "Moving" in RELAY.md.
type moveState struct {
	active  bool       // the mover runs, and the reader queues its requests
	again   bool       // the current Device must be replaced
	waiting []*request // requests queued for the next Device

	term       block.Term // of the current Device
	handedOver bool       // its primary ended with a handover, while this session was its newest
}

var errChanged = fmt.Errorf("nbd: the reopened export differs from the one negotiated with the client: %w", block.ErrPrecondition)

// use acquires the Device for one call, and used releases it. It waits during a handover, and
// returns nil if the connection is closing.
func (c *conn) use() (dev block.Device, device int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for c.moving.active && c.reason == nil {
		c.room.Wait()
	}
	if c.reason != nil {
		return nil, 0
	}
	return c.dev, c.lend(nil)
}

func (c *conn) used(device int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.endCall(device)
}

// release drops a reference to the Device. Called with mu held.
func (c *conn) release() {
	if c.busy--; c.busy == 0 && c.moving.active || c.parting {
		c.room.Broadcast()
	}
}

// Moved implements block.Stream. A direct connection follows the volume on its next request. A
// relaying server is notified immediately by an unsolicited reply, because it must learn of the
// handover even if this server exits.
func (c *conn) Moved() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.moving.handedOver = true
	if c.relayed && c.slot != 0 && c.reason == nil {
		c.notify(block.ErrMoved)
	}
}

// Reopen implements block.Stream.
func (c *conn) Reopen() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.transmitting() && c.reason == nil && !c.moving.active {
		c.startMove()
	}
}

// notify sends a relay a reply to cookie 0, which no request has. Called with mu held.
func (c *conn) notify(err error) {
	r := c.srv.requests.Get().(*request)
	r.Stream, r.command, r.Err = c, wire.CmdFlush, err // a FLUSH gets a simple reply
	c.inflight++
	c.queue(r)
	c.wakeWriter()
}

// finalDevice returns the final Device of a closing connection, or nil if none is open.
func (c *conn) finalDevice() block.Device {
	c.mu.Lock()
	defer c.mu.Unlock()
	for c.moving.active {
		c.room.Wait()
	}
	return c.dev
}

// cameBack keeps a request that its Device returned because of a handover or a failed primary, and
// starts reopening the export. Called with mu held.
func (c *conn) cameBack(r *request) bool {
	switch {
	case c.relayed, !errors.Is(r.Err, block.ErrMoved) && !c.interrupted(r.Err):
		return false
	case c.reason != nil:
		r.Err = errShutdown
		return false
	case r.Op == block.OpWrite && int64(len(r.Data)) < r.Length:
		r.Err = errPayloadDropped // its reply closes the connection
		return false
	}
	r.Err = nil
	if r.Op == block.OpRead {
		// Release the buffer, or another read could wait for this one's memory.
		c.releaseMemory(r)
	}
	c.moving.waiting = append(c.moving.waiting, r)
	c.startMove()
	return true
}

// startMove tells the mover to replace the current Device. Called with mu held.
func (c *conn) startMove() {
	c.moving.again = true
	c.startMover()
}

// startMover starts the mover, unless it runs. Called with mu held.
func (c *conn) startMover() {
	if !c.moving.active {
		c.moving.active = true
		c.srv.running.Go(c.move)
	}
}

// setAside queues the reader's batch for the next Device. Called with mu held.
func (c *conn) setAside(batch []*block.Request) {
	for _, r := range batch {
		c.moving.waiting = append(c.moving.waiting, c.own(r))
	}
}

// move is the goroutine that reopens the export and submits the queued requests.
func (c *conn) move() {
	for c.resume() {
		began := c.srv.now()
		c.leave()
		dev, err := c.reopen()
		if err != nil {
			c.stop(fmt.Errorf("nbd: the volume could not be reopened after its primary changed or failed: %w", err), true)
		}
		c.mu.Lock()
		c.dev, c.moving.again = dev, false
		c.mu.Unlock()
		c.srv.cfg.Log.Debug("connection has reopened its volume", "volume_id", c.volume, "took", c.srv.now()-began, "err", err)
	}
}

// leave disconnects the Device once it has no outstanding calls or requests, or is abandoned.
func (c *conn) leave() {
	c.mu.Lock()
	drained := c.awaitDevice()
	dev := c.dev
	c.dev = nil
	c.mu.Unlock()
	if drained {
		dev.Disconnect()
	} else {
		c.srv.running.Go(dev.Disconnect)
	}
	c.Limit(block.Limits{}, nil)
}

// reopen opens the export again under the name that the client used.
func (c *conn) reopen() (block.Device, error) {
	c.mu.Lock()
	f := c.failover
	c.mu.Unlock()
	timeout := c.srv.cfg.MoveTimeout
	if f.resumable || c.patient {
		timeout = c.srv.cfg.FailoverTimeout
	}
	if f.cause != nil {
		c.srv.noisy(slog.LevelInfo, "primary lost; the client waits while the volume is reopened", "volume_id", c.volume, "err", f.cause)
	}
	dev, err := c.openWhileConnected(timeout)
	if errors.Is(err, block.ErrCacheLost) && !f.attempt.Last.IsZero() {
		c.srv.noisy(slog.LevelWarn, "unflushed data was lost; the client's requests fail until it reconnects", "volume_id", c.volume, "err", err)
		return failedDevice{c.info, block.ErrCacheLost}, nil
	}
	if err != nil {
		return nil, err
	}
	now := dev.Info()
	if now.ReadOnly != c.info.ReadOnly || now.Size < c.info.Size {
		err = errChanged
	} else if err = c.continueIn(now.Term); err == nil {
		err = c.mayContinue(now)
	}
	if err != nil {
		dev.Disconnect()
		return nil, err
	}
	c.adopt(now.Served)
	return dev, nil
}

// openWhileConnected calls Exports.Open, and cancels it when the connection ends.
func (c *conn) openWhileConnected(timeout time.Duration) (block.Device, error) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	var watch sync.WaitGroup
	watch.Go(func() {
		poll := time.Tick(holdUpLimit)
		for opening := true; opening; {
			select {
			case <-c.ended:
				cancel()
			case <-ctx.Done():
				opening = false
			case <-poll:
			}
			// A reader that waits for memory does not see a hang-up. For a device, the last check follows
			// Open, so that nothing is resent after it has gone on elsewhere. A plain client gets a probe
			// instead, because it may shut down its sending side after DISC and still await replies.
			if (c.info.Resends || opening && !c.hasParted()) && hungUp(uintptr(c.link.fd)) {
				c.stop(io.EOF, false)
			}
		}
	})
	defer watch.Wait()
	defer cancel()
	return c.srv.cfg.Exports.Open(ctx, c.export, c)
}

// resume submits the queued requests to the Device in the order in which they were parsed, then lets
// the reader continue. It drops them if the connection is closing. It returns true if the Device must
// be replaced first.
func (c *conn) resume() (moved bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	dev := c.dev
	slices.SortFunc(c.moving.waiting, func(a, b *request) int { return cmp.Compare(a.turn, b.turn) })
	for len(c.moving.waiting) > 0 && c.reason == nil && !c.moving.again {
		if c.timesOut() && c.srv.now()-time.Duration(c.moving.waiting[0].Start) > holdUpLimit {
			// The client may have resent it on another connection.
			c.halt(errHeldUp, true)
			break
		}
		batch := c.next()
		if c.needsProbe(batch) {
			c.probe()
			continue
		}
		c.moving.waiting = c.moving.waiting[len(batch):]
		device := c.lend(batch)
		c.mu.Unlock()
		dev.Submit(batch)
		c.mu.Lock()
		c.endCall(device)
	}
	if c.moving.again && c.reason == nil {
		return true
	}
	c.dropWaiting()
	c.moving.active = false
	c.room.Broadcast()
	return false
}

// dropWaiting fails the queued requests of a closing connection. Called with mu held.
func (c *conn) dropWaiting() {
	for _, r := range c.moving.waiting {
		r.Err = errShutdown
		c.queue(r)
	}
	c.wakeWriter()
	c.moving.waiting = nil
}

// next returns the first batch of the queued requests. Called with mu held.
func (c *conn) next() (batch []*block.Request) {
	bytes := int64(0)
	for _, r := range c.moving.waiting[:min(len(c.moving.waiting), maxBatch)] {
		if batch = append(batch, &r.Request); r.Op == block.OpRead || r.Op == block.OpWrite {
			bytes += r.Length
		}
		if bytes >= maxBatchBytes {
			break
		}
	}
	return batch
}
