package months

import (
	"fmt"

	"github.com/container-storage-interface/spec/lib/go/csi"
)

const namespace = "shop"

func rawBlock() *csi.VolumeCapability {
	return &csi.VolumeCapability{
		AccessType: &csi.VolumeCapability_Block{Block: &csi.VolumeCapability_BlockVolume{}},
		AccessMode: &csi.VolumeCapability_AccessMode{Mode: csi.VolumeCapability_AccessMode_SINGLE_NODE_WRITER},
	}
}

// claimRequest is what Kubernetes sends for an empty claim.
func claimRequest(v *volume) *csi.CreateVolumeRequest {
	return &csi.CreateVolumeRequest{
		Name: v.name, CapacityRange: &csi.CapacityRange{RequiredBytes: v.size()}, VolumeCapabilities: []*csi.VolumeCapability{rawBlock()},
		Parameters: map[string]string{
			"replicas": fmt.Sprint(v.replicas), "preallocate": fmt.Sprint(v.preallocated),
			"csi.storage.k8s.io/pvc/namespace": namespace, "csi.storage.k8s.io/pvc/name": v.claim,
		},
	}
}

func contentSource(v *volume) *csi.VolumeContentSource {
	if isSnapshot(v) {
		return &csi.VolumeContentSource{Type: &csi.VolumeContentSource_Snapshot{Snapshot: &csi.VolumeContentSource_SnapshotSource{SnapshotId: v.id}}}
	}
	return &csi.VolumeContentSource{Type: &csi.VolumeContentSource_Volume{Volume: &csi.VolumeContentSource_VolumeSource{VolumeId: v.id}}}
}

func (w *world) createClaim(request *csi.CreateVolumeRequest) call {
	return w.rpc("Controller/CreateVolume", request, new(csi.CreateVolumeResponse))
}

func (w *world) publish(v *volume) {
	request := &csi.ControllerPublishVolumeRequest{VolumeId: v.id, NodeId: consumer, VolumeCapability: rawBlock()}
	w.must(w.rpc("Controller/ControllerPublishVolume", request, new(csi.ControllerPublishVolumeResponse)))
}

func (w *world) unpublish(v *volume) {
	request := &csi.ControllerUnpublishVolumeRequest{VolumeId: v.id, NodeId: consumer}
	w.must(w.rpc("Controller/ControllerUnpublishVolume", request, new(csi.ControllerUnpublishVolumeResponse)))
}
