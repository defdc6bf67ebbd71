package bindings

import (
	"context"
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/csi/controller"
	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/apiclient"
)

// volumeName is the name that external-provisioner gives to a claim's volume.
func volumeName(c kube.PersistentVolumeClaim) string { return "pvc-" + c.Metadata.UID }

// needsVolume reports whether a claim has a populator, and could still get a waiting volume.
func needsVolume(c kube.PersistentVolumeClaim) bool {
	return populator(c) != "" && c.Status.Phase == "Pending" && c.Metadata.DeletedAt == "" && c.Spec.Class != "" &&
		(c.Spec.VolumeName == "" || c.Spec.VolumeName == volumeName(c))
}

func (t *tracker) provisionAll(ctx context.Context) error {
	return each(ctx, t.work.populated, func(ctx context.Context, _ string, claim kube.Reference) error {
		switch err := t.provision(ctx, claim); {
		case err == nil, errors.Is(err, block.ErrNotFound):
			return nil
		case apiclient.Transient(err), errors.Is(err, block.ErrPermission), ctx.Err() != nil:
			return err
		default:
			return unlessGone(t.API.Tell(ctx, claim, driver.Name, kube.Warning, "ProvisioningFailed", "", err.Error()))
		}
	})
}

// provision gives a claim with a populator the volume that waits for it.
func (t *tracker) provision(ctx context.Context, ref kube.Reference) error {
	claim, err := t.API.PersistentVolumeClaim(ctx, ref.Namespace, ref.Name)
	if err != nil || !needsVolume(claim) {
		return err
	}
	o := order{claim: claim}
	if o.class, err = t.API.StorageClass(ctx, claim.Spec.Class); err != nil || o.class.Provisioner != driver.Name {
		return err
	}
	if name := claim.Spec.AttributesClass; name != "" {
		if o.attributes, err = t.API.AttributesClass(ctx, name); err != nil {
			return err
		}
	}
	request, err := o.request()
	if err != nil {
		return err
	}
	manifest, err := o.persistentVolume()
	if err != nil {
		return err
	}
	service := controller.New(t.Cluster)
	service.NFS = t.NFS
	volume, err := service.RebindPopulated(ctx, request, populator(claim))
	if err != nil {
		return err
	}
	if err := t.API.SetVolumeName(ctx, claim.Reference(), request.Name, populatedMarks(claim)); err != nil {
		return fmt.Errorf("volume %s waited for the claim, but cannot be bound to it: %w", volume.VolumeId, err)
	}
	if err := t.API.CreateVolume(ctx, withVolume(manifest, volume)); !errors.Is(err, block.ErrExists) {
		return err
	}
	return nil
}
