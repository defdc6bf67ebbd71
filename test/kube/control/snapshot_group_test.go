package control_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	groupv1 "github.com/kubernetes-csi/external-snapshotter/client/v8/apis/volumegroupsnapshot/v1beta2"
	snapshotv1 "github.com/kubernetes-csi/external-snapshotter/client/v8/apis/volumesnapshot/v1"
	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/kube/lab"
)

// The test makes the requests of Velero d30d389b5 for a backup of two claims as a group, and for
// the backup's deletion. In between, it restores one member without any object of the group.
func TestGroupMembersOutliveTheirObjects(t *testing.T) {
	t.Parallel()
	s, contents := newSpace(t), there.Snapshots.SnapshotV1().VolumeSnapshotContents()
	class, labels := s.class(nil), map[string]string{"app": "orders"}
	for _, name := range []string{"db", "log"} {
		s.claim(name, class, "1Gi", func(c *corev1.PersistentVolumeClaim) { c.Labels = labels })
		s.bound(name)
	}
	db := s.bound("db")
	s.pod("writer", []string{"db"}, on("n1"))
	s.attached(db.Name, "n1")
	s.write(db, "n1", 0)
	handles := s.retainGroup(labels, 2)

	imported := s.importContent("imported", handles["db"], snapshotv1.VolumeSnapshotContentRetain)
	_, err := there.SnapshotOf(t.Context(), s.name, "imported", snapshotv1.VolumeSnapshotSpec{
		Source: snapshotv1.VolumeSnapshotSource{VolumeSnapshotContentName: &imported},
	})
	testkit.Check(t, err)
	s.claim("restored", class, "1Gi", of(lab.OfSnapshot("imported")))
	restored := s.bound("restored")
	s.pod("reader", []string{"restored"}, on("n2"))
	s.attached(restored.Name, "n2")
	c, err := there.Open(t.Context(), restored.Spec.CSI.VolumeHandle, "n2")
	testkit.Check(t, err)
	p := make([]byte, 4096)
	_, err = c.ReadAt(p, 0)
	if testkit.Check(t, errors.Join(err, c.Close())); string(p[:3]) != "n1\n" {
		t.Errorf("the restored claim has %q", p[:3])
	}
	s.dropSnapshot("imported", imported)

	for claim, handle := range handles { // an import waits until the snapshot is found
		testkit.Check(t, contents.Delete(t.Context(), s.importContent(claim, handle, snapshotv1.VolumeSnapshotContentDelete), metav1.DeleteOptions{}))
		s.until("the snapshot is still there", func(ctx context.Context) error {
			out, err := there.Servers[0].CLI(ctx, "snapshot", "list", "-o", "json")
			if strings.Contains(out, handle) {
				return errors.New(handle)
			}
			return err
		})
	}
}

const retainPatch = `{"spec": {"deletionPolicy": "Retain"}}`

// retainGroup takes a group snapshot, deletes all its objects, and returns the handles by claim.
func (s *space) retainGroup(labels map[string]string, size int) map[string]string {
	ctx, api, groups := s.Context(), there.Snapshots.SnapshotV1(), there.Snapshots.GroupsnapshotV1beta2()
	group, err := groups.VolumeGroupSnapshots(s.name).Create(ctx, &groupv1.VolumeGroupSnapshot{
		ObjectMeta: metav1.ObjectMeta{Name: "orders"},
		Spec:       groupv1.VolumeGroupSnapshotSpec{Source: groupv1.VolumeGroupSnapshotSource{Selector: &metav1.LabelSelector{MatchLabels: labels}}},
	}, metav1.CreateOptions{})
	testkit.Check(s, err)
	var members []snapshotv1.VolumeSnapshot
	s.until("the group is not ready", func(ctx context.Context) error {
		group = testkit.Must(groups.VolumeGroupSnapshots(s.name).Get(ctx, group.Name, metav1.GetOptions{}))
		members = slices.DeleteFunc(testkit.Must(api.VolumeSnapshots(s.name).List(ctx, metav1.ListOptions{})).Items, func(m snapshotv1.VolumeSnapshot) bool {
			return m.Status == nil || m.Status.VolumeGroupSnapshotName == nil || m.Status.ReadyToUse == nil || !*m.Status.ReadyToUse
		})
		if len(members) < size || group.Status == nil || group.Status.BoundVolumeGroupSnapshotContentName == nil {
			return fmt.Errorf("%d members are ready, and its status is %+v", len(members), group.Status)
		}
		return nil
	})
	handles := map[string]string{}
	for _, m := range members {
		content := testkit.Must(api.VolumeSnapshotContents().Get(ctx, *m.Status.BoundVolumeSnapshotContentName, metav1.GetOptions{}))
		handles[*m.Spec.Source.PersistentVolumeClaimName] = *content.Status.SnapshotHandle
		kept := slices.DeleteFunc(m.Finalizers, func(f string) bool { return strings.Contains(f, "-in-group-") || strings.Contains(f, "-as-source-") })
		release := fmt.Appendf(nil, `{"metadata": {"ownerReferences": null, "finalizers": %s}}`, testkit.Must(json.Marshal(kept)))
		testkit.Must(api.VolumeSnapshots(s.name).Patch(ctx, m.Name, types.MergePatchType, release, metav1.PatchOptions{}))
	}
	content := *group.Status.BoundVolumeGroupSnapshotContentName
	testkit.Must(groups.VolumeGroupSnapshotContents().Patch(ctx, content, types.MergePatchType, []byte(retainPatch), metav1.PatchOptions{}))
	testkit.Check(s, groups.VolumeGroupSnapshotContents().Delete(ctx, content, metav1.DeleteOptions{}))
	testkit.Check(s, groups.VolumeGroupSnapshots(s.name).Delete(ctx, group.Name, metav1.DeleteOptions{}))
	s.until("the group's content is still there", func(ctx context.Context) error {
		if _, err := groups.VolumeGroupSnapshotContents().Get(ctx, content, metav1.GetOptions{}); !apierrors.IsNotFound(err) {
			return errors.Join(err, errors.New(content))
		}
		return nil
	})
	for _, m := range members {
		s.dropSnapshot(m.Name, *m.Status.BoundVolumeSnapshotContentName)
	}
	return handles
}

// dropSnapshot deletes a VolumeSnapshot and its content, and retains the snapshot. Either object may
// have gone with its group.
func (s *space) dropSnapshot(name, content string) {
	ctx, api := s.Context(), there.Snapshots.SnapshotV1()
	_, err := api.VolumeSnapshotContents().Patch(ctx, content, types.MergePatchType, []byte(retainPatch), metav1.PatchOptions{})
	for _, err := range []error{
		err, api.VolumeSnapshotContents().Delete(ctx, content, metav1.DeleteOptions{}), api.VolumeSnapshots(s.name).Delete(ctx, name, metav1.DeleteOptions{}),
	} {
		if !apierrors.IsNotFound(err) {
			testkit.Check(s, err)
		}
	}
}

// importContent creates a VolumeSnapshotContent for a handle, waits until the sidecar has found the
// snapshot, and returns the content's name.
func (s *space) importContent(snapshot, handle string, policy snapshotv1.DeletionPolicy) string {
	name, contents := s.name+"-"+snapshot, there.Snapshots.SnapshotV1().VolumeSnapshotContents()
	_, err := contents.Create(s.Context(), &snapshotv1.VolumeSnapshotContent{
		// Velero copies the finalizer from the original. The controller adds none before a binding.
		ObjectMeta: metav1.ObjectMeta{Name: name, Finalizers: []string{"snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection"}},
		Spec: snapshotv1.VolumeSnapshotContentSpec{
			Driver: driver.Name, DeletionPolicy: policy,
			Source:            snapshotv1.VolumeSnapshotContentSource{SnapshotHandle: &handle},
			VolumeSnapshotRef: corev1.ObjectReference{Namespace: s.name, Name: snapshot},
		},
	}, metav1.CreateOptions{})
	testkit.Check(s, err)
	s.until("the content is not ready", func(ctx context.Context) error {
		c, err := contents.Get(ctx, name, metav1.GetOptions{})
		if err == nil && (c.Status == nil || c.Status.SnapshotHandle == nil) {
			return fmt.Errorf("it has the status %+v", c.Status)
		}
		return err
	})
	return name
}
