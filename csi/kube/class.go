package kube

import "context"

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
