package driver

import (
	"context"
	"sync/atomic"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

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
