// Package export serves a backup as a read-only NBD export. It needs no cluster.
package export

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/nbd"
)

// shutdownTimeout bounds the wait for clients that take no replies.
const shutdownTimeout = 5 * time.Second

// Serve serves a backup under any export name, until ctx ends. The listener must admit only trusted
// clients. A client learns only that a read has failed, so Serve passes some of the causes to failed.
func Serve(ctx context.Context, ln net.Listener, from *backup.Reader, failed func(error)) error {
	server, err := nbd.New(nbd.Config{Exports: &export{from: from, failed: failed, sometimes: rate.Sometimes{First: 10, Interval: 5 * time.Second}}})
	if err != nil {
		return err
	}
	err = server.Serve(ctx, ln)
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), shutdownTimeout)
	defer cancel()
	return errors.Join(err, server.Shutdown(ctx))
}

// export implements nbd.Exports.
type export struct {
	from      *backup.Reader
	failed    func(error)
	sometimes rate.Sometimes
}

func (e *export) Open(context.Context, string, block.Stream) (block.Device, error) {
	return &device{export: e}, nil
}

func (e *export) Describe(context.Context, string) (block.Info, error) { return e.Info(), nil }

func (e *export) Info() block.Info {
	return block.Info{Size: e.from.Size, PreferredBlock: int64(e.from.BlockSize), ReadOnly: true, MultiConn: true}
}

// asIOError reports a failure of the target. Its own sentinel could mean something else to the NBD server.
func (e *export) asIOError(err error) error {
	if err == nil {
		return nil
	}
	e.sometimes.Do(func() { e.failed(err) })
	return fmt.Errorf("%w: %v", block.ErrIO, err)
}

// device is the block.Device of one connection. The NBD server refuses all changes to it.
type device struct {
	*export
	running sync.WaitGroup
}

func (d *device) Submit(batch []*block.Request) {
	for _, r := range batch {
		d.running.Go(func() {
			defer r.Stream.Complete(r)
			if r.Op != block.OpRead {
				return
			}
			if r.Err = r.Stream.ReadBuffer(r); r.Err == nil {
				r.Err = d.asIOError(d.from.ReadAt(r.Data, r.Offset))
			}
		})
	}
}

func (*device) ForLoops() block.LoopDevice { return nil }

func (d *device) Status(dst []block.Status, offset, _ int64, _ int) ([]block.Status, error) {
	length, hole, err := d.from.Extent(offset)
	return append(dst, block.Status{Length: length, Hole: hole, Zero: hole}), d.asIOError(err)
}

func (d *device) Disconnect() { d.running.Wait() }
