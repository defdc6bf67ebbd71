// Package kubelet registers the driver with the local kubelet, which discovers drivers through
// sockets in its plugins_registry directory. It replaces the node-driver-registrar sidecar.
//
// Its only goroutines are those of Serve's gRPC server. Stop waits for them.
package kubelet

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"strings"
	"sync"

	"google.golang.org/grpc"
	registerapi "k8s.io/kubelet/pkg/apis/pluginregistration/v1"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/internal/block"
)

// versions lists the supported CSI versions. The kubelet checks only the major number.
var versions = []string{"1.0.0"}

// Registration serves the kubelet's plugin registration API. The kubelet calls it when it discovers
// the socket, after either the driver or the kubelet starts.
type Registration struct {
	registerapi.UnimplementedRegistrationServer
	endpoint, node string
	log            *slog.Logger
	grpc           *grpc.Server

	mu      sync.Mutex
	problem string // empty once the kubelet has accepted the driver
}

// New returns a registration of a node's driver that serves CSI at the absolute path
// endpoint. The kubelet connects to that very path: it must be the same inside and
// outside of a container.
func New(endpoint, node string, log *slog.Logger) *Registration {
	r := &Registration{
		endpoint: endpoint, node: node, log: log, grpc: grpc.NewServer(grpc.WaitForHandlers(true)),
		problem: "the kubelet has not asked for the driver yet: check that it watches the directory of --kubelet-registration-socket",
	}
	registerapi.RegisterRegistrationServer(r.grpc, r)
	return r
}

// Serve answers on l until Stop. It returns nil after a Stop, and closes l.
func (r *Registration) Serve(l net.Listener) error {
	if err := r.grpc.Serve(l); err != nil && !errors.Is(err, grpc.ErrServerStopped) {
		return fmt.Errorf("%w: kubelet registration %s: %w", block.ErrIO, l.Addr(), err)
	}
	return nil
}

// Stop closes all connections and removes the socket, which makes the kubelet deregister the
// driver.
func (r *Registration) Stop() { r.grpc.Stop() }

// Problem returns why the driver is not registered, or nil if it is.
func (r *Registration) Problem() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.problem == "" {
		return nil
	}
	return fmt.Errorf("%w: %s", block.ErrUnavailable, r.problem)
}

// GetInfo implements the kubelet's service.
func (r *Registration) GetInfo(context.Context, *registerapi.InfoRequest) (*registerapi.PluginInfo, error) {
	return &registerapi.PluginInfo{Type: registerapi.CSIPlugin, Name: driver.Name, Endpoint: r.endpoint, SupportedVersions: versions}, nil
}

// NotifyRegistrationStatus implements the kubelet's service. The kubelet keeps retrying a failed
// registration, so each reason is logged only once.
func (r *Registration) NotifyRegistrationStatus(_ context.Context, in *registerapi.RegistrationStatus) (*registerapi.RegistrationStatusResponse, error) {
	problem := ""
	if !in.GetPluginRegistered() {
		problem = fmt.Sprintf("the kubelet rejected the driver at %s: %.1000s%s", r.endpoint, in.GetError(), r.remedy(in.GetError()))
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case problem == "":
		r.log.Info("registered with the kubelet", "endpoint", r.endpoint)
	case problem != r.problem:
		r.log.Error(problem)
	}
	r.problem = problem
	return &registerapi.RegistrationStatusResponse{}, nil
}

// remedy says what to do about the refusals that have a known cause.
func (r *Registration) remedy(refusal string) string {
	switch {
	case strings.Contains(refusal, "topology value collision"): // the kubelet keeps the old label
		return fmt.Sprintf(": the node's rack has changed; remove the old label: kubectl label node %s %s-", r.node, driver.TopologyRack)
	case strings.Contains(refusal, "connection") || strings.Contains(refusal, "no such file"):
		return ": the path of --endpoint must be the same inside the container and outside"
	}
	return ""
}
