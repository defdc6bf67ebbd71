// Package transfer moves data between a cluster's volumes and backups or raw images. It is an
// ordinary client of the metadata service and of NBD, whether a command or a server runs it.
// DESIGN.md describes what each operation leaves behind when it is killed, and how it resumes.
package transfer

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	// outageTimeout is how long an operation outlasts an outage of the metadata service or of a
	// volume.
	outageTimeout = 2 * time.Minute
	// quietSnapshotTimeout is how long a snapshot may take before a notice says why. The leader allows
	// half of it for the flush.
	quietSnapshotTimeout = 30 * time.Second
	// snapshotTimeout bounds the wait for a snapshot, together with its CloneTime.
	snapshotTimeout = 15 * time.Minute
	// cleanupTimeout bounds each call that tidies up after a failure or an interruption.
	cleanupTimeout = 10 * time.Second
)

// Cluster is the cluster that operations work on. It is safe for concurrent use.
type Cluster struct {
	API metapb.MetadataClient // a client of package raft/client, which retries
	TLS socket.DialPolicy     // of NBD connections; nil: plain
	// Notice receives remarks for the user, such as a snapshot that could not be deleted. It may be
	// nil.
	Notice func(string)
}

// Options are the optional settings of a restore or an export.
type Options struct {
	// AllowIncomplete skips damaged ranges. If there are any, the operation returns its result
	// together with a *backup.IncompleteError.
	AllowIncomplete bool
	Progress        backup.ProgressFunc
}

// accepts reports whether the options overrule a refusal of Restorable.
func (o Options) accepts(b backup.Backup) bool {
	return o.AllowIncomplete && b.State == backup.Incomplete
}

// failed reports whether an error means that there is no result, not even an incomplete one.
func failed(err error) bool { return err != nil && backup.MissingIn(err) == nil }

func (c Cluster) noticef(format string, args ...any) {
	if c.Notice != nil {
		c.Notice(fmt.Sprintf(format, args...))
	}
}

// rpc is a method of the metadata API.
type rpc[In, Out any] func(context.Context, In, ...grpc.CallOption) (Out, error)

// call bounds one call, because the operation as a whole may have no deadline.
func call[In, Out any](ctx context.Context, method rpc[In, Out], in In) (Out, error) {
	return callWithin(ctx, outageTimeout, method, in)
}

func callWithin[In, Out any](ctx context.Context, limit time.Duration, method rpc[In, Out], in In) (Out, error) {
	bounded, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	out, err := method(bounded, in)
	if errors.Is(err, context.DeadlineExceeded) && ctx.Err() == nil {
		err = fmt.Errorf("%w: the metadata service did not answer within %v: %v", block.ErrUnavailable, limit, err)
	}
	return out, err
}

// cleanupContext returns a context that outlives a cancelled ctx for a short time.
func cleanupContext(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.WithoutCancel(ctx), cleanupTimeout)
}

func byID(id string) *metapb.VolumeRef { return &metapb.VolumeRef{Id: id} }

func (c Cluster) volume(ctx context.Context, id string) (*metapb.GetVolumeResponse, error) {
	return call(ctx, c.API.GetVolume, &metapb.GetVolumeRequest{Volume: byID(id)})
}

// named returns the volume or snapshot with a name, or nil if there is none.
func (c Cluster) named(ctx context.Context, name string) (*metapb.Volume, error) {
	return c.LookUp(ctx, &metapb.VolumeRef{Name: name})
}

// LookUp returns a volume or snapshot, or nil if there is none.
func (c Cluster) LookUp(ctx context.Context, ref *metapb.VolumeRef) (*metapb.Volume, error) {
	r, err := call(ctx, c.API.GetVolume, &metapb.GetVolumeRequest{Volume: ref})
	if errors.Is(err, block.ErrNotFound) {
		return nil, nil
	}
	return r.GetVolume(), err
}

// digest returns a short, stable name for a list of texts.
func digest(parts ...string) string {
	sum := sha256.Sum256([]byte(strings.Join(parts, "\x00")))
	return fmt.Sprintf("%x", sum[:6])
}
