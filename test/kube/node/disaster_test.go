package node_test

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
	storagev1 "k8s.io/api/storage/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/kube/lab"
)

// After the loss of the whole cluster, the manifests that created a namespace bring its data back.
// The test replaces the lab's servers, so it is not parallel.
func TestNamespaceReturnsAfterADisaster(t *testing.T) {
	s := newSpace(t)
	s.check(there.WaitReady(t.Context(), "vm-b"))
	class := s.restoringClass()
	names := []string{"orders", "users", "stock", "mail", "search"}
	written := s.applyWithTokens(class, names)
	for _, name := range names {
		s.cli("backup", "create", s.volume(name).Name, "--target", "cluster://default")
		s.end(name)
	}
	s.until("all volumes detached", func(ctx context.Context) error {
		list, err := there.Client.StorageV1().VolumeAttachments().List(ctx, metav1.ListOptions{})
		if err == nil && len(list.Items) > 0 {
			err = fmt.Errorf("%d attachments remain", len(list.Items))
		}
		return err
	})

	s.check(there.Reinstall(t.Context()))
	s.done("Gabion installed again")
	left, err := there.API.ListVolumes(t.Context(), &metapb.ListVolumesRequest{})
	if err != nil || len(left.GetVolumes()) > 0 {
		t.Fatalf("the new cluster has the volumes %v: %v", left, err)
	}
	claims := there.Client.CoreV1().PersistentVolumeClaims(s.name)
	s.check(claims.DeleteCollection(t.Context(), metav1.DeleteOptions{}, metav1.ListOptions{}))
	s.until("the lost claims deleted", func(ctx context.Context) error {
		list, err := claims.List(ctx, metav1.ListOptions{})
		if err == nil && len(list.Items) > 0 {
			err = errors.New("claims remain")
		}
		return err
	})

	s.sameTokens(s.applyWithTokens(class, names), written)
}

// One chunk of the backup is held back, so the restore cannot finish while the pod works.
func TestPodUsesALiveRestore(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.claim("data", "64Mi")
	s.pod("writer", script("vm-a", "cd /data; head -c 6000000 /dev/urandom >large; sha256sum large >sum; sync large sum .; cat sum", "data"))
	s.comes("writer", corev1.PodSucceeded)
	out, err := there.Servers[0].CLI(t.Context(), "backup", "create", s.volume("data").Name, "--target", "cluster://default", "-o", "json")
	var made struct{ ID string }
	s.check(errors.Join(err, json.Unmarshal([]byte(out), &made)))
	var chunk string // of the large file alone, because nothing else is incompressible
	s.check(filepath.Walk(there.Backups, func(path string, info os.FileInfo, err error) error {
		if err == nil && info.Size() >= 1<<20 && strings.Contains(path, made.ID[:8]) {
			chunk = path
		}
		return err
	}))
	s.check(os.Rename(chunk, chunk+"~"))

	class := s.classWith(map[string]string{"restoreTarget": "default", "restoreBackup": made.ID, "restoreNamespace": s.name, "restoreLive": "true"})
	s.claim("copy", "64Mi", func(c *corev1.PersistentVolumeClaimSpec) { c.StorageClassName = &class })
	s.pod("early", script("vm-a", "cd /copy; cp sum again; sync again .; cat sum", "copy"))
	s.comes("early", corev1.PodSucceeded)
	filling := func(ctx context.Context) error {
		r, err := there.API.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: s.volume("copy").Name}})
		if s.check(err); r.GetVolume().Filling() {
			return fmt.Errorf("%d bytes are missing", r.GetVolume().Missing().Bytes())
		}
		return nil
	}
	if read, written := s.log("early"), s.log("writer"); read != written || filling(t.Context()) == nil {
		t.Errorf("the pod read %q, want %q; or the restore has finished", read, written)
	}

	s.check(os.Rename(chunk+"~", chunk))
	s.until("the restore finished", filling)
	s.pod("late", script("vm-a", "cd /copy; sha256sum -c again", "copy"))
	s.comes("late", corev1.PodSucceeded)
}

// A namespace is deleted by mistake. After one command, the same manifests bring its data back.
func TestDeletedNamespaceReturns(t *testing.T) {
	t.Parallel()
	s, names := newSpace(t), []string{"orders", "users", "stock"}
	s.check(there.WaitReady(t.Context(), "vm-b"))
	written := s.applyWithTokens("gabion", names)
	namespaces := there.Client.CoreV1().Namespaces()
	s.check(namespaces.Delete(t.Context(), s.name, metav1.DeleteOptions{}))
	s.until("its volumes deleted", func(ctx context.Context) error {
		out, err := there.Servers[0].CLI(ctx, "volume", "deleted")
		if err == nil && strings.Count(out, s.name+"/") != len(names) {
			err = errors.New(out)
		}
		return err
	})

	s.cli("volume", "undelete", "--namespace", s.name)
	s.until("the namespace created again", func(ctx context.Context) error {
		_, err := namespaces.Create(ctx, &corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: s.name}}, metav1.CreateOptions{})
		return err
	})
	s.sameTokens(s.applyWithTokens("gabion", names), written)
}

// applyWithTokens makes a claim and a pod for each name. It returns the token in each claim, which
// the pod invents if the claim has none.
func (s *space) applyWithTokens(class string, names []string) map[string]string {
	for i, name := range names {
		s.claim(name, "64Mi", func(c *corev1.PersistentVolumeClaimSpec) { c.StorageClassName = &class })
		text := fmt.Sprintf("cd /%s; test -e token || cat /proc/sys/kernel/random/uuid >token; sync token .; cat token", name)
		s.pod(name, script(lab.Kubelets[i%2], text, name))
	}
	tokens := map[string]string{}
	for _, name := range names {
		s.comes(name, corev1.PodSucceeded)
		tokens[name] = s.log(name)
	}
	return tokens
}

func (s *space) sameTokens(read, written map[string]string) {
	for name, token := range read {
		if token == "" || token != written[name] {
			s.Errorf("pod %s read %q, and had written %q", name, token, written[name])
		}
	}
}

// restoringClass starts the repository of the target "default", and makes a class that gives a claim
// its newest backup there, or else an empty volume.
func (s *space) restoringClass() string {
	s.Helper()
	s.cli("volume", "create", "seed", "--size", "1Mi")
	s.cli("backup", "create", "seed", "--target", "cluster://default")
	config, err := os.ReadFile(filepath.Join(there.Backups, "gabion-backup.json"))
	s.check(err)
	return s.classWith(map[string]string{
		"restoreTarget": "default", "restoreBackup": "latest", "backupSchedule": "@yearly",
		"restoreMissing": "empty", "restoreRepository": fmt.Sprintf("%.8x", sha256.Sum256(config)),
	})
}

// classWith makes a class with the namespace's name.
func (s *space) classWith(parameters map[string]string) string {
	s.Helper()
	classes := there.Client.StorageV1().StorageClasses()
	_, err := classes.Create(s.Context(), &storagev1.StorageClass{
		ObjectMeta: metav1.ObjectMeta{Name: s.name}, Provisioner: driver.Name, Parameters: parameters,
	}, metav1.CreateOptions{})
	s.check(err)
	s.Cleanup(func() { s.check(classes.Delete(context.Background(), s.name, metav1.DeleteOptions{})) })
	return s.name
}

func (s *space) cli(args ...string) {
	s.Helper()
	_, err := there.Servers[0].CLI(s.Context(), args...)
	s.check(err)
}
