package kube

import (
	"context"
	"fmt"
	"net/http"

	"github.com/gabion-storage/gabion/server/block"
)

// Claim returns the claim that a PersistentVolume is bound to. ErrNotFound: the PersistentVolume
// does not exist, has another CSI volume id, or is not bound.
func (c *Client) Claim(ctx context.Context, persistentVolume, volumeID string) (Reference, error) {
	var v struct {
		Spec struct {
			CSI struct {
				VolumeHandle string `json:"volumeHandle"`
			} `json:"csi"`
			ClaimRef Reference `json:"claimRef"`
		} `json:"spec"`
	}
	if err := c.do(ctx, request{method: http.MethodGet, path: []string{"api", "v1", "persistentvolumes", persistentVolume}}, &v); err != nil {
		return Reference{}, err
	}
	claim := v.Spec.ClaimRef
	if v.Spec.CSI.VolumeHandle != volumeID || claim.UID == "" {
		return Reference{}, fmt.Errorf("%w: PersistentVolume %s does not bind volume %s to a claim", block.ErrNotFound, persistentVolume, volumeID)
	}
	claim.Kind, claim.APIVersion = "PersistentVolumeClaim", "v1" // optional in a claimRef
	return claim, nil
}
