// Package driver is the CSI endpoint: a gRPC server on a UNIX socket, the Identity service, and the
// interceptors that all calls share.
//
// The Controller and Node services return plain errors that wrap a sentinel of internal/block (or
// ErrPending). Only the table in errors.go maps them to gRPC codes. Operators read the error text
// as an event on the claim, so it must be a full sentence.
//
// The interceptors, outermost first:
//
//   - report logs the method, ids, code and duration, translates the error, and redacts request
//     fields that may contain secrets from its text.
//   - recover turns a panic into INTERNAL and logs the stack.
//   - deadline supplies a default deadline, and replies shortly before the caller's expires.
//   - dropSecrets removes secrets from all calls but those whose secrets unlock volumes.
//   - turn serializes Controller calls on the same object. A call that waits too long, or finds too
//     many waiting, is ABORTED.
//
// The streams of the SnapshotMetadata service take no turn, and their timeout restarts with each
// message.
//
// The only goroutines are gRPC's, one per connection and one per call. Stop waits for them.
package driver

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"path"
	"strings"
	"sync/atomic"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/gabion-storage/gabion/internal/block"
)

const (
	// Name is the driver's name. It must never change, because every PersistentVolume stores it.
	Name = "csi.gabion.dev"
	// TopologyRack is the topology key whose value is a rack's name.
	TopologyRack = "topology.gabion.dev/rack"
	// AttachmentKey is the key of the publish context whose value is the attachment's id, with a
	// prefix if the volume has a kmsKeyId. The context holds no secret.
	AttachmentKey = "attachment"
	// SharedKey is present in the publish context if other nodes may write to the volume too.
	SharedKey = "shared"
	// SharedByNFS is its value if they share a file system. The kubelet names only a claim's first
	// access mode, which need not be ReadWriteMany.
	SharedByNFS = "nfs"
	// FSTypeKey is the parameter of a StorageClass, and the key of the volume
	// context, that names the file system where a volume capability names none.
	FSTypeKey = "csi.storage.k8s.io/fstype"
	// EncryptedKey is "true" in the context of an encrypted volume. Kubernetes stores the context,
	// so a storage server cannot make a node skip the encryption.
	EncryptedKey = "encrypted"
)

const (
	// maxRequest limits a request's size, in bytes. The specification keeps valid ones far smaller.
	maxRequest = 1 << 20
	// maxCalls bounds the calls in progress on one connection.
	maxCalls = 1024
)

// Controller is the set of services that a controller serves.
type Controller interface {
	csispec.ControllerServer
	csispec.GroupControllerServer
	csispec.SnapshotMetadataServer
}

// Config configures an endpoint. Log is required. Calls to a nil service return UNIMPLEMENTED.
type Config struct {
	Version    string
	Controller Controller
	Node       csispec.NodeServer
	// Ready is called by every Probe. It returns nil if the services are ready, and otherwise the
	// reason. A nil Ready means always ready.
	Ready func(ctx context.Context) error
	// Observe, if set, is called when each call finishes. It must not block.
	Observe func(method string, code codes.Code, took time.Duration)
	Log     *slog.Logger
}

// Server is one endpoint.
type Server struct {
	grpc *grpc.Server
}

// New returns a server that Serve starts.
func New(c Config) *Server {
	calls := &calls{config: c, repeats: newRepeats(), turns: newTurns()}
	s := &Server{grpc: grpc.NewServer(
		grpc.MaxRecvMsgSize(maxRequest),
		grpc.MaxConcurrentStreams(maxCalls),
		grpc.WaitForHandlers(true),
		grpc.ChainUnaryInterceptor(calls.report, calls.recover, calls.deadline, calls.dropSecrets, calls.turn),
	)}
	csispec.RegisterIdentityServer(s.grpc, &identity{config: c})
	if c.Controller != nil {
		csispec.RegisterControllerServer(s.grpc, c.Controller)
		csispec.RegisterGroupControllerServer(s.grpc, c.Controller)
		csispec.RegisterSnapshotMetadataServer(s.grpc, snapshotMetadata{c.Controller, calls})
	}
	if c.Node != nil {
		csispec.RegisterNodeServer(s.grpc, c.Node)
	}
	return s
}

// Serve answers on l until Stop. It returns nil after a Stop, and closes l.
func (s *Server) Serve(l net.Listener) error {
	err := s.grpc.Serve(l)
	if err == nil || errors.Is(err, grpc.ErrServerStopped) {
		return nil
	}
	return fmt.Errorf("%w: csi endpoint %s: %w", block.ErrIO, l.Addr(), err)
}

// Stop rejects new calls and lets running ones finish until ctx ends. It then cancels the rest and
// waits for them.
func (s *Server) Stop(ctx context.Context) {
	defer context.AfterFunc(ctx, s.grpc.Stop)()
	s.grpc.GracefulStop()
}

// ParseEndpoint returns the path of an endpoint such as unix:///csi/csi.sock. It accepts no other
// scheme, because the endpoint does not authenticate callers.
func ParseEndpoint(endpoint string) (string, error) {
	p, ok := strings.CutPrefix(endpoint, "unix://")
	if !ok {
		p, ok = strings.CutPrefix(endpoint, "unix:")
	}
	if !ok || !path.IsAbs(p) || path.Clean(p) != p || p == "/" || strings.ContainsRune(p, 0) {
		return "", fmt.Errorf("%w: endpoint %.120q: expected unix:// and the absolute path of a socket, such as unix:///csi/csi.sock", block.ErrInvalid, endpoint)
	}
	return p, nil
}

// identity is the Identity service.
type identity struct {
	csispec.UnimplementedIdentityServer
	config Config
	unwell atomic.Bool // the last Probe failed
}

// GetPluginInfo implements the Identity service.
func (i *identity) GetPluginInfo(context.Context, *csispec.GetPluginInfoRequest) (*csispec.GetPluginInfoResponse, error) {
	return &csispec.GetPluginInfoResponse{Name: Name, VendorVersion: i.config.Version}, nil
}

// GetPluginCapabilities implements the Identity service. The answer describes the plugin as a
// whole: CSI requires the same set from every instance, whichever services it serves.
func (i *identity) GetPluginCapabilities(context.Context, *csispec.GetPluginCapabilitiesRequest) (*csispec.GetPluginCapabilitiesResponse, error) {
	list := []*csispec.PluginCapability{
		service(csispec.PluginCapability_Service_VOLUME_ACCESSIBILITY_CONSTRAINTS),
		{Type: &csispec.PluginCapability_VolumeExpansion_{VolumeExpansion: &csispec.PluginCapability_VolumeExpansion{
			Type: csispec.PluginCapability_VolumeExpansion_ONLINE,
		}}},
		service(csispec.PluginCapability_Service_CONTROLLER_SERVICE),
		service(csispec.PluginCapability_Service_GROUP_CONTROLLER_SERVICE),
		service(csispec.PluginCapability_Service_SNAPSHOT_METADATA_SERVICE),
	}
	return &csispec.GetPluginCapabilitiesResponse{Capabilities: list}, nil
}

func service(t csispec.PluginCapability_Service_Type) *csispec.PluginCapability {
	return &csispec.PluginCapability{Type: &csispec.PluginCapability_Service_{Service: &csispec.PluginCapability_Service{Type: t}}}
}

// Probe implements the Identity service. The response cannot carry a reason, so the driver logs
// once when a failure begins and once when it ends.
func (i *identity) Probe(ctx context.Context, _ *csispec.ProbeRequest) (*csispec.ProbeResponse, error) {
	var err error
	if i.config.Ready != nil {
		err = i.config.Ready(ctx)
	}
	switch was := i.unwell.Swap(err != nil); {
	case err != nil && !was:
		i.config.Log.Warn("not ready", "err", sentence(err))
	case err == nil && was:
		i.config.Log.Info("ready again")
	}
	return &csispec.ProbeResponse{Ready: wrapperspb.Bool(err == nil)}, nil
}
