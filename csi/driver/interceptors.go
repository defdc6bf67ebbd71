package driver

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"path"
	"runtime/debug"
	"strings"
	"sync"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/gabion-storage/gabion/csi/internal/turns"
)

const (
	// defaultTimeout is the timeout of a call without a deadline.
	defaultTimeout = 2 * time.Minute
	// reserve is how long before the caller's deadline a call times out, so that its error still
	// arrives. It is capped at a tenth of the available time.
	reserve = 500 * time.Millisecond
)

// calls holds the interceptors; see the package documentation.
type calls struct {
	config  Config
	repeats *repeats
	turns   *turns.Set
}

// errPanic is the error of a call that panicked. It wraps no sentinel, so it maps to INTERNAL.
var errPanic = errors.New("internal error: see the driver's log for details")

func (c *calls) report(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	begin := time.Now()
	answer, err := next(ctx, req)
	took, got, text := time.Since(begin), code(err), ""
	if err != nil {
		text = redact(req, sentence(err))
	}
	method := path.Base(info.FullMethod)
	if c.config.Observe != nil {
		c.config.Observe(method, got, took)
	}
	c.log(ctx, method, req, got, text, took)
	return answer, status.Error(got, text) // nil for codes.OK
}

// log logs a call. Read-only calls and recently repeated errors use the debug level, so that a
// tight retry loop does not flood the log.
func (c *calls) log(ctx context.Context, method string, req any, got codes.Code, text string, took time.Duration) {
	level := slog.LevelInfo
	attrs := append([]slog.Attr{slog.String("method", method)}, about(req)...)
	attrs = append(attrs, slog.String("code", got.String()), slog.Duration("took", took))
	switch {
	case got == codes.OK && looks[method]:
		level = slog.LevelDebug
	case got != codes.OK:
		level = slog.LevelWarn
		if got == codes.Internal || got == codes.DataLoss {
			level = slog.LevelError
		}
		n, fresh := c.repeats.seen(method + "\x00" + object(req) + "\x00" + text)
		if !fresh {
			level = slog.LevelDebug
		} else if n > 0 {
			attrs = append(attrs, slog.Int("repeated", n))
		}
		attrs = append(attrs, slog.String("err", text))
	}
	c.config.Log.LogAttrs(ctx, level, "csi", attrs...)
}

// looks lists the read-only methods.
var looks = map[string]bool{
	"GetPluginInfo": true, "GetPluginCapabilities": true, "Probe": true,
	"ControllerGetCapabilities": true, "ControllerGetVolume": true, "ControllerGetVolumeHealth": true, "ControllerListVolumeHealth": true,
	"GetCapacity": true, "ListVolumes": true, "ListSnapshots": true, "ValidateVolumeCapabilities": true,
	"GetMetadataAllocated": true, "GetMetadataDelta": true, "GroupControllerGetCapabilities": true, "GetVolumeGroupSnapshot": true,
	"NodeGetCapabilities": true, "NodeGetInfo": true, "NodeGetVolumeStats": true, "NodeGetVolumeHealth": true, "NodeGetStorageHealth": true,
}

func (c *calls) recover(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (answer any, err error) {
	defer func() {
		if p := recover(); p != nil {
			answer, err = nil, errPanic
			c.config.Log.Error("a call panicked", "method", path.Base(info.FullMethod), "panic", redact(req, fmt.Sprint(p)), "stack", string(debug.Stack()))
		}
	}()
	return next(ctx, req)
}

func (c *calls) deadline(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	left := defaultTimeout
	if end, ok := ctx.Deadline(); ok {
		left = time.Until(end)
		left -= min(reserve, left/10)
	}
	ctx, cancel := context.WithTimeout(ctx, left)
	defer cancel()
	return next(ctx, req)
}

// dropSecrets passes on the request without its secrets, unless they unlock a volume. The original
// is unchanged, because report needs it for redaction.
func (c *calls) dropSecrets(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	if len(volumeSecrets(req)) > 0 {
		return next(ctx, req)
	}
	return next(ctx, withoutSecrets(req))
}

// volumeSecrets returns the secrets of a request that unlock a volume. A shared file system is
// unlocked at each export, so a publish can bring newer secrets than its stage.
func volumeSecrets(req any) map[string]string {
	switch in := req.(type) {
	case *csispec.NodeStageVolumeRequest:
		return in.GetSecrets()
	case *csispec.NodePublishVolumeRequest:
		if in.GetPublishContext()[SharedKey] == SharedByNFS {
			return in.GetSecrets()
		}
	}
	return nil
}

func (c *calls) turn(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	key := turnOf(path.Base(info.FullMethod), req)
	if key == "" {
		return next(ctx, req)
	}
	done, err := takeTurn(ctx, c.turns, key)
	if err != nil {
		return nil, fmt.Errorf("%w for %s: retry later", err, object(req))
	}
	defer done()
	return next(ctx, req)
}

// turnOf returns the key that a call must hold exclusively, or "" for none.
//
// The metadata service orders conflicting Controller calls, so only calls of the same kind are
// serialized here. An expansion that waits for a dead node therefore does not block a detach. The
// Node service orders its own calls, and merges identical ones.
func turnOf(method string, req any) string {
	switch method {
	case "CreateVolume", "DeleteVolume", "ControllerPublishVolume", "ControllerUnpublishVolume", "ControllerExpandVolume", "ControllerModifyVolume",
		"CreateSnapshot", "DeleteSnapshot", "CreateVolumeGroupSnapshot", "DeleteVolumeGroupSnapshot":
		return method + "\x00" + object(req)
	}
	return ""
}

// subject returns what a call is about, and its key in the log: an id, or the name to create.
func subject(req any) (key, value string) {
	switch r := req.(type) {
	case interface{ GetVolumeId() string }:
		return "volume_id", r.GetVolumeId()
	case interface{ GetSnapshotId() string }:
		return "snapshot_id", r.GetSnapshotId()
	case interface{ GetGroupSnapshotId() string }:
		return "group_snapshot_id", r.GetGroupSnapshotId()
	case interface{ GetName() string }:
		return "name", r.GetName()
	}
	return "", ""
}

// object returns the subject of a call, for a message.
func object(req any) string {
	_, value := subject(req)
	return shorten(value)
}

// about returns a request's log attributes: only ids and sizes, never fields that may hold a
// secret.
func about(req any) (list []slog.Attr) {
	text := func(key, value string) {
		if value != "" {
			list = append(list, slog.String(key, shorten(value)))
		}
	}
	text(subject(req))
	if r, ok := req.(interface{ GetSourceVolumeId() string }); ok {
		text("source", r.GetSourceVolumeId())
	}
	if r, ok := req.(*csispec.CreateVolumeRequest); ok {
		text("source", cmp.Or(r.GetVolumeContentSource().GetSnapshot().GetSnapshotId(), r.GetVolumeContentSource().GetVolume().GetVolumeId()))
	}
	if r, ok := req.(*csispec.GetMetadataDeltaRequest); ok {
		text("snapshot_id", r.GetTargetSnapshotId())
		text("base", r.GetBaseSnapshotId())
	}
	if r, ok := req.(interface{ GetNodeId() string }); ok {
		text("node", r.GetNodeId())
	}
	if r, ok := req.(interface{ GetStagingTargetPath() string }); ok {
		text("staging", r.GetStagingTargetPath())
	}
	if r, ok := req.(interface{ GetTargetPath() string }); ok {
		text("target", r.GetTargetPath())
	}
	if r, ok := req.(interface {
		GetCapacityRange() *csispec.CapacityRange
	}); ok && r.GetCapacityRange() != nil {
		list = append(list, slog.Int64("required", r.GetCapacityRange().GetRequiredBytes()), slog.Int64("limit", r.GetCapacityRange().GetLimitBytes()))
	}
	return list
}

// shorten truncates caller-supplied text for a log line.
func shorten(s string) string {
	const limit = 256
	s = strings.ToValidUTF8(s, "?")
	if len(s) <= limit {
		return s
	}
	return fmt.Sprintf("%.*s…(%d bytes)", limit, s, len(s))
}

const (
	// turnTimeout is how long a call waits for its key before the caller must retry.
	turnTimeout = 5 * time.Second
	// maxInLine limits the calls that hold or wait for one key.
	maxInLine = 64
)

func newTurns() *turns.Set { return &turns.Set{MaxInLine: maxInLine} }

// takeTurn acquires key, and done releases it. It returns ErrPending on a timeout or if the line is
// full.
func takeTurn(ctx context.Context, set *turns.Set, key string) (done func(), err error) {
	ctx, cancel := context.WithTimeout(ctx, turnTimeout)
	defer cancel()
	if done, ok := set.Take(ctx, key); ok {
		return done, nil
	}
	return nil, ErrPending
}

const (
	// repeatWindow is how long repeats of a logged failure are suppressed.
	repeatWindow = time.Minute
	// maxRepeats bounds the failures that are remembered.
	maxRepeats = 512
)

// repeats tracks recently logged failures.
type repeats struct {
	mu   sync.Mutex
	told map[string]*repeat
}

type repeat struct {
	at    time.Time // when it was logged
	since int       // occurrences since then
}

func newRepeats() *repeats { return &repeats{told: map[string]*repeat{}} }

// seen reports whether to log a failure, and how often it occurred since it was last logged.
func (r *repeats) seen(what string) (since int, fresh bool) {
	now := time.Now()
	r.mu.Lock()
	defer r.mu.Unlock()
	if known := r.told[what]; known != nil {
		if now.Sub(known.at) < repeatWindow {
			known.since++
			return 0, false
		}
		r.told[what] = &repeat{at: now}
		return known.since, true
	}
	if len(r.told) >= maxRepeats {
		maps.DeleteFunc(r.told, func(_ string, v *repeat) bool { return now.Sub(v.at) >= repeatWindow })
	}
	if len(r.told) >= maxRepeats {
		return 0, false // too many distinct failures; the oldest entries expire soon
	}
	r.told[what] = &repeat{at: now}
	return 0, true
}

// errSilent ends a stream whose service has had nothing to send for too long.
var errSilent = fmt.Errorf("%w: the listing made no progress for %v: continue it with starting_offset", context.DeadlineExceeded, defaultTimeout)

// snapshotMetadata gives the streams of that service the logs, metrics and error codes of other
// calls. A stream interceptor could not, because it runs before the request is read.
type snapshotMetadata struct {
	csispec.SnapshotMetadataServer
	calls *calls
}

// GetMetadataAllocated implements the SnapshotMetadata service.
func (s snapshotMetadata) GetMetadataAllocated(in *csispec.GetMetadataAllocatedRequest, out csispec.SnapshotMetadata_GetMetadataAllocatedServer) error {
	return serveStream(s.calls, csispec.SnapshotMetadata_GetMetadataAllocated_FullMethodName, in, out,
		func(in *csispec.GetMetadataAllocatedRequest, out *watchedStream[csispec.GetMetadataAllocatedResponse]) error {
			return s.SnapshotMetadataServer.GetMetadataAllocated(in, out)
		})
}

// GetMetadataDelta implements the SnapshotMetadata service.
func (s snapshotMetadata) GetMetadataDelta(in *csispec.GetMetadataDeltaRequest, out csispec.SnapshotMetadata_GetMetadataDeltaServer) error {
	return serveStream(s.calls, csispec.SnapshotMetadata_GetMetadataDelta_FullMethodName, in, out,
		func(in *csispec.GetMetadataDeltaRequest, out *watchedStream[csispec.GetMetadataDeltaResponse]) error {
			return s.SnapshotMetadataServer.GetMetadataDelta(in, out)
		})
}

// serveStream runs a handler within the interceptors. A long listing is not a failure, so the
// timeout applies to each message instead of the whole call.
func serveStream[Request, Response any](c *calls, method string, in *Request, out grpc.ServerStreamingServer[Response], handle func(*Request, *watchedStream[Response]) error) error {
	ctx, cancel := context.WithCancelCause(out.Context())
	defer cancel(nil)
	timer := time.AfterFunc(defaultTimeout, func() { cancel(errSilent) })
	defer timer.Stop()
	info := &grpc.UnaryServerInfo{FullMethod: method}
	_, err := c.report(ctx, in, info, func(ctx context.Context, req any) (any, error) {
		return c.recover(ctx, req, info, func(ctx context.Context, req any) (any, error) {
			err := handle(withoutSecrets(req).(*Request), &watchedStream[Response]{out, ctx, timer})
			if err != nil && errors.Is(context.Cause(ctx), errSilent) {
				err = errSilent
			}
			return nil, err
		})
	})
	return err
}

// watchedStream is a stream whose context ends when timer fires.
type watchedStream[Response any] struct {
	grpc.ServerStreamingServer[Response]
	ctx   context.Context
	timer *time.Timer
}

func (s *watchedStream[Response]) Context() context.Context { return s.ctx }

// Send restarts the timeout. The time for which a slow reader blocks it does not count.
func (s *watchedStream[Response]) Send(m *Response) error {
	s.timer.Stop()
	defer s.timer.Reset(defaultTimeout)
	return s.ServerStreamingServer.Send(m)
}
