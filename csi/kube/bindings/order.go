package bindings

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"strconv"
	"strings"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/controller"
	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/raft/apiclient"
)

// sidecarPrefix begins the parameters of a StorageClass that external-provisioner reads itself.
const sidecarPrefix = "csi.storage.k8s.io/"

var accessModes = map[string]csispec.VolumeCapability_AccessMode_Mode{
	"ReadWriteOncePod": csispec.VolumeCapability_AccessMode_SINGLE_NODE_SINGLE_WRITER,
	"ReadWriteOnce":    csispec.VolumeCapability_AccessMode_SINGLE_NODE_MULTI_WRITER,
	"ReadOnlyMany":     csispec.VolumeCapability_AccessMode_MULTI_NODE_READER_ONLY,
	"ReadWriteMany":    csispec.VolumeCapability_AccessMode_MULTI_NODE_MULTI_WRITER,
}

// order is a claim with its classes. Its methods translate it as external-provisioner does.
type order struct {
	claim             kube.PersistentVolumeClaim
	class, attributes kube.Class
}

func (o order) raw() bool { return o.claim.Spec.VolumeMode == "Block" }

// fsType returns the file system that the class names, or "".
func (o order) fsType() string {
	for key, value := range o.class.Parameters {
		if !o.raw() && (key == sidecarPrefix+"fstype" || strings.EqualFold(key, "fstype")) {
			return value
		}
	}
	return ""
}

func (o order) request() (*csispec.CreateVolumeRequest, error) {
	size, err := parseQuantity(o.claim.Spec.Resources.Requests["storage"])
	if err != nil {
		return nil, fmt.Errorf("%w: the claim's size: %w", block.ErrInvalid, err)
	}
	in := &csispec.CreateVolumeRequest{
		Name: volumeName(o.claim), CapacityRange: &csispec.CapacityRange{RequiredBytes: size}, MutableParameters: o.attributes.Parameters,
		Parameters: map[string]string{sidecarPrefix + "pvc/namespace": o.claim.Metadata.Namespace, sidecarPrefix + "pvc/name": o.claim.Metadata.Name},
	}
	for key, value := range o.class.Parameters {
		if !strings.HasPrefix(key, sidecarPrefix) {
			in.Parameters[key] = value
		}
	}
	for _, mode := range o.claim.Spec.AccessModes {
		c := &csispec.VolumeCapability{
			AccessMode: &csispec.VolumeCapability_AccessMode{Mode: accessModes[mode]},
			AccessType: &csispec.VolumeCapability_Mount{Mount: &csispec.VolumeCapability_MountVolume{FsType: o.fsType(), MountFlags: o.class.MountOptions}},
		}
		if o.raw() {
			c.AccessType = &csispec.VolumeCapability_Block{Block: &csispec.VolumeCapability_BlockVolume{}}
		}
		in.VolumeCapabilities = append(in.VolumeCapabilities, c)
	}
	return in, nil
}

// persistentVolume returns the claim's PersistentVolume, without what only the volume can tell.
func (o order) persistentVolume() (v kube.PersistentVolume, err error) {
	v.Metadata = kube.Metadata{Name: volumeName(o.claim), Annotations: map[string]string{"pv.kubernetes.io/provisioned-by": driver.Name}}
	s, wanted := &v.Spec, o.claim.Spec
	s.ClaimRef, s.AccessModes, s.VolumeMode = o.claim.Reference(), wanted.AccessModes, wanted.VolumeMode
	s.Class, s.AttributesClass = wanted.Class, wanted.AttributesClass
	s.ReclaimPolicy, s.MountOptions = o.class.ReclaimPolicy, o.class.MountOptions
	s.CSI.Driver, s.CSI.FSType = driver.Name, o.fsType()
	for use, secret := range map[string]**kube.Secret{"node-stage": &s.CSI.StageSecret, "node-publish": &s.CSI.PublishSecret, "node-expand": &s.CSI.ExpandSecret} {
		if *secret, err = o.secret(use); err != nil {
			return v, err
		}
	}
	return v, nil
}

func withVolume(v kube.PersistentVolume, volume *csispec.Volume) kube.PersistentVolume {
	v.Spec.CSI.VolumeHandle, v.Spec.CSI.Attributes = volume.GetVolumeId(), volume.GetVolumeContext()
	v.Spec.Capacity = map[string]string{"storage": quantity(volume.GetCapacityBytes())}
	for _, t := range volume.GetAccessibleTopology() {
		v.AllowNodes(t.GetSegments())
	}
	return v
}

// parseQuantity reads a size in a form that the API server stores, which has 1.2Gi as millibytes.
func parseQuantity(s string) (int64, error) {
	if digits, milli := strings.CutSuffix(s, "m"); milli {
		thousandths, err := units.ParseSize(digits)
		return thousandths/1000 + min(thousandths%1000, 1), err
	}
	if n, err := strconv.ParseFloat(s, 64); err == nil && strings.Contains(s, "e") && n >= 0 && n < math.MaxInt64 {
		return int64(math.Ceil(n)), nil
	}
	return units.ParseSize(s)
}

// quantity has a binary suffix, so that Kubernetes shows the size in the largest such unit.
func quantity(bytes int64) string { return fmt.Sprintf("%dKi", bytes>>10) }

// secret returns the Secret that the class names for a use, or nil.
func (o order) secret(use string) (*kube.Secret, error) {
	given := o.class.Parameters
	key := sidecarPrefix + use + "-secret-name"
	if given[key] == "" && given[key+"space"] == "" {
		key = sidecarPrefix + "secret-name"
	}
	if given[key] == "" && given[key+"space"] == "" {
		return nil, nil
	}
	// The claim's owner chooses its name and annotations, so these cannot select the namespace.
	tokens := map[string]string{"pv.name": volumeName(o.claim), "pvc.namespace": o.claim.Metadata.Namespace}
	namespace, namespaceErr := expand(key+"space", given[key+"space"], tokens)
	tokens["pvc.name"] = o.claim.Metadata.Name
	for annotation, value := range o.claim.Metadata.Annotations {
		tokens["pvc.annotations['"+annotation+"']"] = value
	}
	name, err := expand(key, given[key], tokens)
	return &kube.Secret{Namespace: namespace, Name: name}, cmp.Or(namespaceErr, err)
}

func expand(key, template string, tokens map[string]string) (text string, err error) {
	text = os.Expand(template, func(token string) string {
		value, known := tokens[token]
		if !known {
			err = fmt.Errorf("%w: parameter %q cannot use ${%.80s} for this claim", block.ErrInvalid, key, token)
		}
		return value
	})
	if err == nil && text == "" {
		err = fmt.Errorf("%w: parameter %q is missing or empty", block.ErrInvalid, key)
	}
	return text, err
}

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
