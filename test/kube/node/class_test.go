package node_test

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
	storagev1 "k8s.io/api/storage/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/kube/lab"
)

// A StorageClass as users write it for a cloud's disks goes from claim to writing pod to deletion.
func TestOrdinaryClass(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.check(there.TypeDisks(s.Context()))
	s.setPassphrase(s.name, "key", "correct horse")
	class, err := there.Client.StorageV1().StorageClasses().Create(s.Context(), &storagev1.StorageClass{
		ObjectMeta: metav1.ObjectMeta{Name: s.name}, Provisioner: driver.Name,
		Parameters: map[string]string{
			"type": lab.DiskType, "iops": "3000", "throughput": "125", "encrypted": "true", "fsType": "ext4",
			"csi.storage.k8s.io/node-stage-secret-name": "key", "csi.storage.k8s.io/node-stage-secret-namespace": s.name,
		},
		VolumeBindingMode: new(storagev1.VolumeBindingWaitForFirstConsumer), AllowVolumeExpansion: new(true), MountOptions: []string{"discard"},
		AllowedTopologies: []corev1.TopologySelectorTerm{{
			MatchLabelExpressions: []corev1.TopologySelectorLabelRequirement{{Key: driver.TopologyRack, Values: []string{"r1"}}},
		}},
	}, metav1.CreateOptions{})
	s.check(err)
	s.claim("data", "64Mi", func(c *corev1.PersistentVolumeClaimSpec) { c.StorageClassName = &class.Name })
	spec := script("", "sleep infinity", "data")
	spec.NodeSelector = nil // allowedTopologies decides
	s.pod("writer", spec)
	s.comes("writer", corev1.PodRunning)

	mount := s.run("writer", "dd if=/dev/urandom of=/data/f bs=1M count=4 conv=fsync status=none; grep -w /data /proc/mounts")
	if !strings.Contains(mount, " ext4 ") || !strings.Contains(mount, "discard") || strings.HasPrefix(mount, "/dev/nbd") {
		t.Errorf("the volume is mounted as %s", mount)
	}
	ref := &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: s.volume("data").Spec.CSI.VolumeHandle}}
	v, err := there.API.GetVolume(s.Context(), ref)
	s.check(err)
	if p := v.GetVolume().GetPolicy(); p.GetDiskType() != lab.DiskType || p.GetIops() != 3000 || p.GetThroughput() != 125<<20 || !p.GetEncrypted() ||
		v.GetVolume().GetRack() != "r1" || v.GetAttachments()[0].GetNode() != "vm-a" {
		t.Errorf("the volume is %v", v)
	}

	claims := there.Client.CoreV1().PersistentVolumeClaims(s.name)
	_, err = claims.Patch(s.Context(), "data", types.MergePatchType, []byte(`{"spec":{"resources":{"requests":{"storage":"128Mi"}}}}`), metav1.PatchOptions{})
	s.check(err)
	s.until("the claim expanded", func(ctx context.Context) error {
		c, err := claims.Get(ctx, "data", metav1.GetOptions{})
		if err == nil && c.Status.Capacity.Storage().String() != "128Mi" {
			err = fmt.Errorf("%+v", c.Status)
		}
		return err
	})
	if size, err := strconv.Atoi(strings.TrimSpace(s.run("writer", "df -m --output=size /data | tail -n 1"))); err != nil || size <= 64 {
		t.Errorf("the file system has %d MiB: %v", size, err)
	}

	s.end("writer")
	s.check(claims.Delete(s.Context(), "data", metav1.DeleteOptions{}))
	s.until("the volume deleted", func(ctx context.Context) error {
		if _, err := there.API.GetVolume(ctx, ref); !errors.Is(err, block.ErrNotFound) {
			return errors.Join(errors.New("it still exists"), err)
		}
		return nil
	})
	s.check(there.Client.StorageV1().StorageClasses().Delete(s.Context(), class.Name, metav1.DeleteOptions{}))
}
