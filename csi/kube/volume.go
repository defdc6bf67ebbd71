package kube

import (
	"context"
	"fmt"
	"net/http"
	"slices"

	"github.com/gabion-storage/gabion/server/block"
)

// volume is a PersistentVolume.
type volume struct {
	Metadata Metadata `json:"metadata"`
	Spec     struct {
		CSI struct {
			Driver       string `json:"driver"`
			VolumeHandle string `json:"volumeHandle"`
		} `json:"csi"`
		ClaimRef Reference `json:"claimRef"`
	} `json:"spec"`
	Status struct {
		Phase string `json:"phase"`
	} `json:"status"`
}

// bound also holds while the volume is being bound.
func (v volume) bound() bool {
	return v.Spec.ClaimRef.UID != "" && v.Status.Phase != "Released" && v.Status.Phase != "Failed"
}

func (c *Client) boundVolumes(ctx context.Context, driver string) ([]volume, error) {
	volumes, err := listAll[volume](ctx, c, "PersistentVolume", nil, "api", "v1", "persistentvolumes")
	return slices.DeleteFunc(volumes, func(v volume) bool { return v.Spec.CSI.Driver != driver || !v.bound() }), err
}

// BoundClaims returns, as sorted NAMESPACE/NAME, the claims that a CSI driver's PersistentVolumes
// are bound to or are being bound to.
func (c *Client) BoundClaims(ctx context.Context, driver string) ([]string, error) {
	volumes, err := c.boundVolumes(ctx, driver)
	var claims []string
	for _, v := range volumes {
		claims = append(claims, v.Spec.ClaimRef.Namespace+"/"+v.Spec.ClaimRef.Name)
	}
	slices.Sort(claims)
	return claims, err
}

// Claim returns the claim that a PersistentVolume is bound to. ErrNotFound: the PersistentVolume
// does not exist, has another CSI volume id, or is not bound.
func (c *Client) Claim(ctx context.Context, persistentVolume, volumeID string) (Reference, error) {
	var v volume
	if err := c.do(ctx, request{method: http.MethodGet, path: []string{"api", "v1", "persistentvolumes", persistentVolume}}, &v); err != nil {
		return Reference{}, err
	}
	claim := v.Spec.ClaimRef
	if v.Spec.CSI.VolumeHandle != volumeID || !v.bound() {
		return Reference{}, fmt.Errorf("%w: PersistentVolume %s does not bind volume %s to a claim", block.ErrNotFound, persistentVolume, volumeID)
	}
	claim.Kind, claim.APIVersion = "PersistentVolumeClaim", "v1" // optional in a claimRef
	return claim, nil
}

// PersistentVolumes returns the names of a CSI driver's bound PersistentVolumes, by volume id.
func (c *Client) PersistentVolumes(ctx context.Context, driver string) (map[string]string, error) {
	volumes, err := c.boundVolumes(ctx, driver)
	names := map[string]string{}
	for _, v := range volumes {
		names[v.Spec.CSI.VolumeHandle] = v.Metadata.Name
	}
	return names, err
}
