package lab

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	snapshotv1 "github.com/kubernetes-csi/external-snapshotter/client/v8/apis/volumesnapshot/v1"
	"github.com/kubernetes-csi/external-snapshotter/client/v8/clientset/versioned"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// snapshotKinds are the CRD files for VolumeSnapshot, VolumeGroupSnapshot and their related kinds.
const snapshotKinds = "*snapshot.storage.k8s.io_*.yaml"

// startSnapshots installs the snapshot CRDs and controller, which the chart does not include.
func (l *Lab) startSnapshots(ctx context.Context, programs string) error {
	files, err := filepath.Glob(filepath.Join(programs, snapshotKinds))
	if err != nil || len(files) == 0 {
		return errors.Join(err, fmt.Errorf("%s has no %s", programs, snapshotKinds))
	}
	applier, err := l.NewApplier()
	if err != nil {
		return err
	}
	for _, f := range files {
		b, err := os.ReadFile(f)
		if err != nil {
			return err
		}
		kinds, err := ParseManifests(b)
		if err != nil {
			return err
		}
		for _, k := range kinds {
			if err := applier.Apply(ctx, k, false); err != nil {
				return err
			}
		}
	}
	if l.Snapshots, err = versioned.NewForConfig(l.config(adminToken)); err != nil {
		return err
	}
	err = Until(ctx, Timeout, func(ctx context.Context) error {
		_, snapshots := l.Snapshots.SnapshotV1().VolumeSnapshots("").List(ctx, metav1.ListOptions{})
		_, contents := l.Snapshots.SnapshotV1().VolumeSnapshotContents().List(ctx, metav1.ListOptions{})
		_, classes := l.Snapshots.SnapshotV1().VolumeSnapshotClasses().List(ctx, metav1.ListOptions{})
		return errors.Join(snapshots, contents, classes)
	})
	if err != nil {
		return fmt.Errorf("the API server does not know snapshots: %w", err)
	}
	kubeconfig, err := l.AdminKubeconfig()
	if err != nil {
		return err
	}
	l.Run("snapshot-controller", filepath.Join(programs, "snapshot-controller"), "--kubeconfig="+kubeconfig, "--v=4", "--kube-api-qps=50", "--kube-api-burst=100",
		"--feature-gates=CSIVolumeGroupSnapshot=true")
	return nil
}

// Snapshot takes a snapshot of a claim, of the class that the chart made the default, and waits
// until it can be used.
func (l *Lab) Snapshot(ctx context.Context, namespace, name, claim string) (*snapshotv1.VolumeSnapshot, error) {
	return l.SnapshotOf(ctx, namespace, name, snapshotv1.VolumeSnapshotSpec{Source: snapshotv1.VolumeSnapshotSource{PersistentVolumeClaimName: &claim}})
}

// SnapshotOf creates a VolumeSnapshot, and waits until it can be used.
func (l *Lab) SnapshotOf(ctx context.Context, namespace, name string, spec snapshotv1.VolumeSnapshotSpec) (*snapshotv1.VolumeSnapshot, error) {
	snapshots := l.Snapshots.SnapshotV1().VolumeSnapshots(namespace)
	s, err := snapshots.Create(ctx, &snapshotv1.VolumeSnapshot{ObjectMeta: metav1.ObjectMeta{Name: name}, Spec: spec}, metav1.CreateOptions{})
	if err != nil {
		return nil, err
	}
	return s, Until(ctx, 2*Timeout, func(ctx context.Context) (err error) {
		s, err = snapshots.Get(ctx, name, metav1.GetOptions{})
		if err == nil && (s.Status == nil || s.Status.ReadyToUse == nil || !*s.Status.ReadyToUse) {
			err = fmt.Errorf("snapshot %s is not ready: %+v", name, s.Status)
			if s.Status != nil && s.Status.Error != nil && s.Status.Error.Message != nil {
				err = fmt.Errorf("snapshot %s is not ready: %s", name, *s.Status.Error.Message)
			}
		}
		return err
	})
}

// OfSnapshot returns the data source for a claim restored from a snapshot.
func OfSnapshot(name string) *corev1.TypedLocalObjectReference {
	group := snapshotv1.GroupName
	return &corev1.TypedLocalObjectReference{APIGroup: &group, Kind: "VolumeSnapshot", Name: name}
}

// OfClaim returns the data source for a clone of a claim.
func OfClaim(name string) *corev1.TypedLocalObjectReference {
	return &corev1.TypedLocalObjectReference{Kind: "PersistentVolumeClaim", Name: name}
}
