package kube

import (
	"context"
	"fmt"
	"maps"
	"net/http"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// PersistentVolume is a Kubernetes PersistentVolume of a CSI driver.
type PersistentVolume struct {
	Metadata Metadata `json:"metadata"`
	Spec     struct {
		CSI struct {
			Driver        string            `json:"driver"`
			VolumeHandle  string            `json:"volumeHandle"`
			FSType        string            `json:"fsType,omitempty"`
			Attributes    map[string]string `json:"volumeAttributes,omitempty"`
			StageSecret   *Secret           `json:"nodeStageSecretRef,omitempty"`
			PublishSecret *Secret           `json:"nodePublishSecretRef,omitempty"`
			ExpandSecret  *Secret           `json:"nodeExpandSecretRef,omitempty"`
		} `json:"csi"`
		ClaimRef        Reference         `json:"claimRef"`
		Capacity        map[string]string `json:"capacity"`
		AccessModes     []string          `json:"accessModes"`
		VolumeMode      string            `json:"volumeMode,omitempty"`
		Class           string            `json:"storageClassName"`
		AttributesClass string            `json:"volumeAttributesClassName,omitempty"`
		ReclaimPolicy   string            `json:"persistentVolumeReclaimPolicy,omitempty"`
		MountOptions    []string          `json:"mountOptions,omitempty"`
		NodeAffinity    struct {
			Required struct {
				Terms []nodeTerm `json:"nodeSelectorTerms"`
			} `json:"required"`
		} `json:"nodeAffinity,omitzero"`
	} `json:"spec"`
	Status struct {
		Phase string `json:"phase"`
	} `json:"status,omitzero"`
}

// Secret names a Kubernetes Secret.
type Secret struct {
	Namespace string `json:"namespace"`
	Name      string `json:"name"`
}

// AllowNodes adds the nodes that have all these labels to those that can use the volume. Without a
// call, every node can.
func (v *PersistentVolume) AllowNodes(labels map[string]string) {
	var term nodeTerm
	for _, key := range slices.Sorted(maps.Keys(labels)) {
		term.MatchExpressions = append(term.MatchExpressions, requirement{Key: key, Operator: "In", Values: []string{labels[key]}})
	}
	required := &v.Spec.NodeAffinity.Required
	required.Terms = append(required.Terms, term)
}

// CreateVolume creates a PersistentVolume.
func (c *Client) CreateVolume(ctx context.Context, v PersistentVolume) error {
	return c.do(ctx, request{method: http.MethodPost, path: []string{"api", "v1", "persistentvolumes"}, body: v}, nil)
}

// WatchVolumes is like WatchClaims, for the PersistentVolumes of all drivers.
func (c *Client) WatchVolumes(ctx context.Context, visit func(PersistentVolume)) error {
	return watch(ctx, c, visit, "api", "v1", "persistentvolumes")
}

// bound also holds while the volume is being bound.
func (v PersistentVolume) bound() bool {
	return v.Spec.ClaimRef.UID != "" && v.Status.Phase != "Released" && v.Status.Phase != "Failed"
}

// BoundClaims returns, as sorted NAMESPACE/NAME, the claims that a CSI driver's PersistentVolumes
// are bound to or are being bound to.
func (c *Client) BoundClaims(ctx context.Context, driver string) ([]string, error) {
	volumes, err := listAll[PersistentVolume](ctx, c, "PersistentVolume", nil, "api", "v1", "persistentvolumes")
	var claims []string
	for _, v := range volumes {
		if v.Spec.CSI.Driver == driver && v.bound() {
			claims = append(claims, v.Spec.ClaimRef.Namespace+"/"+v.Spec.ClaimRef.Name)
		}
	}
	slices.Sort(claims)
	return claims, err
}

// Claim returns the claim that a PersistentVolume is bound to. ErrNotFound: the PersistentVolume
// does not exist, has another CSI volume id, or is not bound.
func (c *Client) Claim(ctx context.Context, persistentVolume, volumeID string) (Reference, error) {
	v, err := get[PersistentVolume](ctx, c, "api", "v1", "persistentvolumes", persistentVolume)
	if err != nil {
		return Reference{}, err
	}
	claim := v.Spec.ClaimRef
	if v.Spec.CSI.VolumeHandle != volumeID || !v.bound() {
		return Reference{}, fmt.Errorf("%w: PersistentVolume %s does not bind volume %s to a claim", block.ErrNotFound, persistentVolume, volumeID)
	}
	claim.Kind, claim.APIVersion = "PersistentVolumeClaim", "v1" // optional in a claimRef
	return claim, nil
}

// PersistentVolumeClaim is a Kubernetes claim.
type PersistentVolumeClaim struct {
	Metadata struct {
		Metadata
		Namespace string      `json:"namespace"`
		Owners    []Reference `json:"ownerReferences"`
		DeletedAt string      `json:"deletionTimestamp"`
	} `json:"metadata"`
	Spec struct {
		AccessModes     []string `json:"accessModes"`
		VolumeMode      string   `json:"volumeMode"`
		VolumeName      string   `json:"volumeName"`
		Class           string   `json:"storageClassName"`
		AttributesClass string   `json:"volumeAttributesClassName"`
		Resources       struct {
			Requests map[string]string `json:"requests"`
		} `json:"resources"`
		Source struct {
			Group     string `json:"apiGroup"`
			Kind      string `json:"kind"`
			Namespace string `json:"namespace"`
			Name      string `json:"name"`
		} `json:"dataSourceRef"`
	} `json:"spec"`
	Status struct {
		Phase string `json:"phase"`
	} `json:"status"`
}

// Reference returns the claim's identity.
func (c PersistentVolumeClaim) Reference() Reference {
	return Reference{Kind: "PersistentVolumeClaim", APIVersion: "v1", Namespace: c.Metadata.Namespace, Name: c.Metadata.Name, UID: c.Metadata.UID}
}

// PersistentVolumeClaim returns the current version of a claim.
func (c *Client) PersistentVolumeClaim(ctx context.Context, namespace, name string) (PersistentVolumeClaim, error) {
	return get[PersistentVolumeClaim](ctx, c, namespaced(namespace, "persistentvolumeclaims", name)...)
}

// WatchClaims calls visit with the claims of all namespaces, and then with each change or deletion.
// It returns nil when the API server ends the watch, which it does within ten minutes.
func (c *Client) WatchClaims(ctx context.Context, visit func(PersistentVolumeClaim)) error {
	return watch(ctx, c, visit, "api", "v1", "persistentvolumeclaims")
}

// SetVolumeName restricts a claim to one PersistentVolume, and adds annotations in the same change.
// Kubernetes refuses if the claim has another volume. annotations must not be nil.
func (c *Client) SetVolumeName(ctx context.Context, claim Reference, name string, annotations map[string]string) error {
	changes := fields{"metadata": fields{"uid": claim.UID, "annotations": annotations}, "spec": fields{"volumeName": name}}
	return c.patch(ctx, changes, namespaced(claim.Namespace, "persistentvolumeclaims", claim.Name)...)
}

// Class is a StorageClass, or the parameters of a VolumeAttributesClass.
type Class struct {
	Provisioner   string            `json:"provisioner"`
	Parameters    map[string]string `json:"parameters"`
	ReclaimPolicy string            `json:"reclaimPolicy"`
	MountOptions  []string          `json:"mountOptions"`
}

// StorageClass returns a StorageClass.
func (c *Client) StorageClass(ctx context.Context, name string) (Class, error) {
	return get[Class](ctx, c, "apis", "storage.k8s.io", "v1", "storageclasses", name)
}

// AttributesClass returns a VolumeAttributesClass.
func (c *Client) AttributesClass(ctx context.Context, name string) (Class, error) {
	return get[Class](ctx, c, "apis", "storage.k8s.io", "v1", "volumeattributesclasses", name)
}
