package transfer

import (
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	nbd "github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	// replyTimeout is long, because a request may wait for a rate limit or a busy disk.
	replyTimeout = 30 * time.Second
	// statusWindow is the range of one block status query, which bounds the size of its result.
	statusWindow = 1 << 30
)

// device is an attached volume and a connection to it that fails over between servers.
type device struct {
	cluster    Cluster
	clusterID  string
	volume     *metapb.Volume
	attachment *metapb.Attachment
	conn       *nbd.Client
	space      *reservation // of a load
	// reconnect makes one more connection with the same attachment.
	reconnect func(context.Context) (connection, error)
}

// open attaches a volume to a consumer, or reuses that consumer's attachment, and connects. The
// connection lasts until ctx ends or close is called. An encrypted volume yields its ciphertext.
func (c Cluster) open(ctx context.Context, volumeID, consumer string, readOnly bool) (*device, error) {
	in := &metapb.AttachRequest{Volume: byID(volumeID), Node: consumer, ReadOnly: readOnly, KnowsEncryption: true}
	r, err := call(ctx, c.API.Attach, in)
	if errors.Is(err, block.ErrInUse) { // an earlier attempt may have been killed while it detached
		if err = c.detach(ctx, volumeID, consumer); err == nil {
			r, err = call(ctx, c.API.Attach, in)
		}
	}
	if err != nil {
		return nil, err
	}
	d := &device{cluster: c, clusterID: r.GetClusterId(), volume: r.GetVolume(), attachment: r.GetAttachment(), space: &reservation{}}
	var targets []nbd.Target
	for _, e := range r.GetEndpoints() {
		targets = append(targets, nbd.Target{Network: "tcp", Address: e.GetNbdAddress(), Export: strings.TrimPrefix(apiclient.ExportPath(r), "/"), TLS: c.TLS})
	}
	config := nbd.Config{Timeout: replyTimeout, RetryTimeout: outageTimeout}
	d.reconnect = func(ctx context.Context) (connection, error) { return nbd.Follow(ctx, targets, config) }
	if len(targets) == 0 {
		err = fmt.Errorf("%w: no server can serve it now: check `gabion node list`", block.ErrUnavailable)
	} else {
		d.conn, err = nbd.Follow(ctx, targets, config)
	}
	var now *metapb.GetVolumeResponse
	if err == nil {
		now, err = c.volume(ctx, volumeID) // connecting may have raised the cache epoch
	}
	if err != nil {
		d.abandon(ctx)
		return nil, fmt.Errorf("opening volume %q: %w", d.volume.GetName(), err)
	}
	d.volume = now.GetVolume()
	return d, nil
}

// detach ends a consumer's attachment, if it has one.
func (c Cluster) detach(ctx context.Context, volumeID, consumer string) error {
	_, err := call(ctx, c.API.Detach, &metapb.DetachRequest{Volume: byID(volumeID), Node: consumer})
	return err
}

// end returns when no request of the attachment can reach a disk any more.
func (c Cluster) end(ctx context.Context, a *metapb.Attachment) error {
	_, err := call(ctx, c.API.Detach, &metapb.DetachRequest{Volume: byID(a.GetVolumeId()), Node: a.GetNode(), AttachmentId: a.GetId()})
	return err
}

// close disconnects, ends any reservation and detaches. It does not flush.
func (d *device) close(ctx context.Context) error {
	if d.conn != nil {
		d.conn.Abort()
	}
	d.space.release(ctx)
	return d.cluster.end(ctx, d.attachment)
}

// abandon is close for a caller whose result does not depend on it, and whose ctx may have ended.
func (d *device) abandon(ctx context.Context) {
	ctx, cancel := cleanupContext(ctx)
	defer cancel()
	if err := d.close(ctx); err != nil {
		d.cluster.noticef("%q may still be attached to %s: %v", d.volume.GetName(), d.attachment.GetNode(), err)
	}
}

// ReadAt fills p, or all of it but the blocks of a *backup.LostError. The context that opened the
// device interrupts it.
func (d *device) ReadAt(ctx context.Context, p []byte, offset int64) error {
	if err := d.read(ctx, d.conn, p, offset); err != nil {
		return fmt.Errorf("reading %q: %w", d.volume.GetName(), err)
	}
	return nil
}

// WriteAt implements backup.Sink. The context that opened the device interrupts it.
func (d *device) WriteAt(_ context.Context, p []byte, offset int64) error {
	if _, err := d.conn.WriteAt(p, offset); err != nil {
		return fmt.Errorf("writing to volume %q: %w", d.volume.GetName(), err)
	}
	return nil
}

// ranges yields the whole volume from an offset, as ranges of data and of known zeros.
func (d *device) ranges(from int64) iter.Seq2[backup.Change, error] {
	return func(yield func(backup.Change, error) bool) {
		for at, size := from, d.volume.GetSize(); at < size; {
			list, err := d.conn.BlockStatus(at, min(statusWindow, size-at))
			if err != nil {
				yield(backup.Change{}, fmt.Errorf("listing the data of %q: %w", d.volume.GetName(), err))
				return
			}
			for _, s := range list {
				if !yield(backup.Change{Offset: at, Length: min(s.Length, size-at), Zero: s.Zero}, nil) {
					return
				}
				at += s.Length
			}
		}
	}
}

// mirror is an attached volume that has older content. It implements backup.Mirror.
type mirror struct{ *device }

// apply writes and flushes the round that the standby has begun.
func (m mirror) apply(ctx context.Context, repo *backup.Repository, s *metapb.Standby, report backup.ProgressFunc) error {
	round, base := s.GetApplying(), ""
	if round.GetCacheEpoch() != m.volume.GetCacheEpoch() { // its snapshot would be refused
		return fmt.Errorf("%w: opening volume %q raised its cache epoch", block.ErrCacheLost, m.volume.GetName())
	}
	if round.GetIncremental() {
		base = s.GetApplied().GetBackup()
	}
	if err := differencesOf(repo, round.GetBackup(), base)(ctx, m.device, 0, report); err != nil {
		return err
	}
	if err := m.conn.Flush(); err != nil {
		return fmt.Errorf("flushing volume %q: %w", m.volume.GetName(), err)
	}
	return nil
}

func (m mirror) Size() int64 { return m.volume.GetSize() }

func (m mirror) Preallocated() bool { return m.volume.Preallocated() }

func (m mirror) Spend(ctx context.Context, offset, space int64, change func() error) error {
	return m.space.spend(ctx, offset, space, change)
}

func (m mirror) Zero(_ context.Context, r backup.Range) error {
	if err := m.conn.Zero(r.Offset, r.Length, false); err != nil {
		return fmt.Errorf("zeroing a part of volume %q: %w", m.volume.GetName(), err)
	}
	return nil
}

func (m mirror) Allocated(_ context.Context, r backup.Range) (list []backup.Range, _ error) {
	end := r.Offset + r.Length
	for c, err := range m.ranges(r.Offset) {
		if err != nil {
			return nil, err
		}
		if !c.Zero {
			list = append(list, backup.Range{Offset: c.Offset, Length: min(c.Length, end-c.Offset)})
		}
		if c.Offset+c.Length >= end {
			break
		}
	}
	return list, nil
}

// connection is what a confirmation needs of an NBD client.
type connection interface {
	io.ReaderAt
	Abort()
}

// read reads from conn, and repeats a read that fails with EIO on a fresh connection. Once a
// failover has raised the cache epoch, a server fails every read of an older connection, so such
// failures prove no loss. In another epoch the content may differ, so no result counts.
func (d *device) read(ctx context.Context, conn io.ReaderAt, p []byte, offset int64) error {
	if _, err := conn.ReadAt(p, offset); !errors.Is(err, block.ErrIO) {
		return err
	}
	fresh, err := d.reconnect(ctx)
	if err != nil {
		return err
	}
	defer fresh.Abort()
	result := readAround(fresh, p, offset)
	if result != nil && backup.LostIn(result) == nil {
		return result
	}
	now, err := d.cluster.volume(ctx, d.volume.GetId()) // last, because fresh can fail over too
	if err != nil {
		return err
	}
	if from, to := d.volume.GetCacheEpoch(), now.GetVolume().GetCacheEpoch(); from != to {
		return fmt.Errorf("%w: its cache epoch rose from %d to %d during the transfer: try again", block.ErrUnavailable, from, to)
	}
	return result
}

// readAround reads all of p that a volume still has, and returns a *backup.LostError for the rest.
func readAround(volume io.ReaderAt, p []byte, offset int64) error {
	var lost backup.Ranges
	if err := bisect(volume, p, offset, &lost); err != nil || lost == nil {
		return err
	}
	return &backup.LostError{Lost: lost}
}

// bisect narrows a failed read down to blocks. A server that is losing the volume can answer EIO
// too, but then it closes the connection. So a block is lost only if it fails twice.
func bisect(volume io.ReaderAt, p []byte, offset int64, lost *backup.Ranges) error {
	const size = block.ChecksumBlock
	_, err := volume.ReadAt(p, offset)
	if !errors.Is(err, block.ErrIO) {
		return err
	}
	if first, last := offset/size, (offset+int64(len(p))-1)/size; first < last {
		middle := (first + last + 1) / 2 * size
		if err := bisect(volume, p[:middle-offset], offset, lost); err != nil {
			return err
		}
		return bisect(volume, p[middle-offset:], middle, lost)
	}
	if _, err := volume.ReadAt(p, offset); !errors.Is(err, block.ErrIO) {
		return err
	}
	clear(p)
	lost.Add(backup.Range{Offset: offset, Length: int64(len(p))})
	return nil
}

// contentAroundLoss is contentOfImage with zeros in place of lost blocks. If there are any, it ends
// with a *backup.IncompleteError.
func contentAroundLoss(img image, size int64) content {
	return func(ctx context.Context, to backup.Sink, from int64, report backup.ProgressFunc) error {
		lossy := &lossyImage{image: img}
		err := contentOfImage(lossy, size)(ctx, to, from, func(p backup.Progress) error {
			p.Gaps = lossy.Lost != nil // no read runs during a report
			return report(p)
		})
		if err != nil {
			return err
		}
		return lossy.Lost.Err()
	}
}

type lossyImage struct {
	image
	backup.Losses
}

func (l *lossyImage) ReadAt(ctx context.Context, p []byte, offset int64) error {
	return l.Accept(l.image.ReadAt(ctx, p, offset))
}
