package kube

import "context"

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
