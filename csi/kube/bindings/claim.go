package bindings

import (
	"cmp"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	temporaryAnnotation = "gabion.dev/temporary"
	volSyncCleanupLabel = "volsync.backube/cleanup"
	cdiOwnerLabel       = "cdi.kubevirt.io/OwnedByUID" // CDI's clones cross namespaces, so have no owner
)

// binding is a claim with its PersistentVolume.
type binding struct {
	claim            kube.Reference
	persistentVolume string
	temporary        bool
	populator        string
}

func bindingOf(c kube.PersistentVolumeClaim) binding {
	return binding{c.Reference(), c.Spec.VolumeName, temporary(c), populator(c)}
}

// temporary reports whether a claim belongs to a pod or a data mover. A pod owns the claim of an
// ephemeral volume, and that of a StatefulSet with whenScaled: Delete. A claim owns those of the
// populators of CDI and VolSync. A StatefulSet sets the owner only seconds before the deletion, so the
// tracker watches claims instead of polling them.
func temporary(c kube.PersistentVolumeClaim) bool {
	switch strings.ToLower(c.Metadata.Annotations[temporaryAnnotation]) {
	case "true":
		return true
	case "false":
		return false
	}
	labels := c.Metadata.Labels
	if labels[volSyncCleanupLabel] != "" || labels[cdiOwnerLabel] != "" && strings.HasPrefix(c.Metadata.Name, "tmp-") {
		return true
	}
	return slices.ContainsFunc(c.Metadata.Owners, func(owner kube.Reference) bool {
		return strings.HasPrefix(owner.APIVersion, "velero.io/") ||
			owner.APIVersion == "v1" && (owner.Kind == "Pod" || owner.Kind == "PersistentVolumeClaim")
	})
}

// populator returns a claim's data source as KIND.GROUP/NAMESPACE/NAME, or "" if it has none that a
// volume populator handles.
func populator(c kube.PersistentVolumeClaim) string {
	s := c.Spec.Source
	if s.Group == "" || s.Group == "snapshot.storage.k8s.io" && s.Kind == "VolumeSnapshot" {
		return ""
	}
	for _, owner := range c.Metadata.Owners { // CDI names the source after the DataVolume's uid
		s.Name = strings.TrimSuffix(s.Name, "-"+owner.UID)
	}
	return s.Kind + "." + s.Group + "/" + cmp.Or(s.Namespace, c.Metadata.Namespace) + "/" + s.Name
}

// populatedMarks returns the annotations that tell a claim's owner that the data is there. Without
// them, CDI never completes a DataVolume whose claim it has not filled itself.
func populatedMarks(c kube.PersistentVolumeClaim) map[string]string {
	marks := map[string]string{}
	for _, owner := range c.Metadata.Owners {
		if owner.Kind == "DataVolume" && strings.HasPrefix(owner.APIVersion, "cdi.kubevirt.io/") {
			marks["cdi.kubevirt.io/storage.populatedFor"] = owner.Name
		}
	}
	return marks
}

// names reports whether a volume records this very claim.
func (b binding) names(v *metapb.Volume) bool {
	return v.GetClaim() != nil && v.GetClaimState().GetUid() == b.claim.UID
}

// recordedIn reports whether a volume's record is right.
func (b binding) recordedIn(v *metapb.Volume) bool {
	return b.names(v) && v.ClaimState.Temporary == b.temporary && v.ClaimState.Populator == b.populator
}
