package control_test

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	snapshotv1 "github.com/kubernetes-csi/external-snapshotter/client/v8/apis/volumesnapshot/v1"
	"golang.org/x/sys/unix"
	batchv1 "k8s.io/api/batch/v1"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/util/yaml"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/kube/lab"
)

// recipe returns the code block of docs/use/recipes.md that contains the given words.
func recipe(t *testing.T, words string) string {
	t.Helper()
	page, err := os.ReadFile(filepath.Join(lab.Repository(), "docs/use/recipes.md"))
	testkit.Check(t, err)
	for _, block := range regexp.MustCompile("(?ms)^( *)```\\w*(\n.*?)^ *```$").FindAllStringSubmatch(string(page), -1) {
		if indent, text := block[1], block[2]; strings.Contains(text, words) {
			return strings.ReplaceAll(text, "\n"+indent, "\n")
		}
	}
	t.Fatalf("no recipe has %q", words)
	return ""
}

// shell runs a script in which kubectl manages the test's namespace.
func (s *space) shell(script, input string) {
	s.Helper()
	kubectl, err := lab.Kubectl()
	testkit.Check(s.T, err)
	config, err := there.AdminKubeconfig()
	testkit.Check(s.T, err)
	ctx, cancel := context.WithTimeout(s.Context(), 2*lab.Timeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, "bash", "-c", `kubectl() { "$KUBECTL" --cache-dir= --namespace "$NAMESPACE" "$@"; }`+"\n"+script)
	cmd.Env = append(os.Environ(), "KUBECTL="+string(kubectl), "KUBECONFIG="+config, "NAMESPACE="+s.name)
	cmd.Stdin = strings.NewReader(input)
	if out, err := cmd.CombinedOutput(); err != nil {
		s.Fatalf("%s: %v\n%s", script, err, out)
	}
}

// The old volume survives the loss of its claim, and the Job's pod gets both volumes. No kubelet
// runs here: TestRecipeCopiesFiles runs the pod's command.
func TestRecipeMovesAClaim(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.claim("data", s.class(map[string]string{"replicas": "1"}), "1Gi")
	old := s.bound("data")
	defer s.shell(`kubectl patch pv `+old.Name+` -p '{"spec":{"persistentVolumeReclaimPolicy":"Delete"}}'`, "")

	s.shell(recipe(t, "OLD="), "")
	s.shell("kubectl apply -f -", strings.Replace(recipe(t, "kind: Job"), "10Gi", "1Gi", 1))
	s.claims = append(s.claims, s.getClaim("data").UID)
	if got := s.bound("data-old"); got.Name != old.Name {
		t.Fatalf("data-old has the volume %s, want %s", got.Name, old.Name)
	}
	s.records(old, "data-old", false)
	fresh := s.bound("data")
	if fresh.Name == old.Name || fresh.Spec.StorageClassName != "gabion" {
		t.Fatalf("data has the volume %s of the class %s", fresh.Name, fresh.Spec.StorageClassName)
	}
	pods, err := there.Client.CoreV1().Pods(s.name).List(t.Context(), metav1.ListOptions{})
	if err != nil || len(pods.Items) != 1 {
		t.Fatalf("the Job's pods: %v, %v", pods, err)
	}
	pod := pods.Items[0].Name
	node := s.scheduled(pod)
	s.attached(old.Name, node)
	s.attached(fresh.Name, node)

	s.shell(`kubectl patch pod `+pod+` --subresource status -p '{"status":{"phase":"Succeeded"}}' &&
		kubectl wait --for condition=Complete --timeout 2m job/move-data`, "")
	s.shell(recipe(t, "kubectl delete job"), "")
	s.until("the old volume is not released", func(ctx context.Context) error {
		v, err := there.Client.CoreV1().PersistentVolumes().Get(ctx, old.Name, metav1.GetOptions{})
		if err == nil && (v.Status.Phase != corev1.VolumeReleased || v.Spec.PersistentVolumeReclaimPolicy != corev1.PersistentVolumeReclaimRetain) {
			err = fmt.Errorf("it is %s, with the policy %s", v.Status.Phase, v.Spec.PersistentVolumeReclaimPolicy)
		}
		return err
	})
	s.volume(old)
	s.volume(s.bound("data"))
}

// runCopy runs the Job's command with a container's default capabilities, on a directory per claim.
func runCopy(t *testing.T, directories map[string]string) (string, error) {
	t.Helper()
	manifests := recipe(t, "kind: Job")
	var job batchv1.Job
	testkit.Check(t, yaml.UnmarshalStrict([]byte(manifests[strings.LastIndex(manifests, "---\n"):]), &job))
	pod := job.Spec.Template.Spec
	var paths []string
	for _, m := range pod.Containers[0].VolumeMounts {
		for _, v := range pod.Volumes {
			if v.Name == m.Name {
				paths = append(paths, " "+m.MountPath, " "+directories[v.PersistentVolumeClaim.ClaimName])
			}
		}
	}
	args := []string{"--inh-caps=-all", "--bounding-set=-all,+chown,+dac_override,+fowner,+fsetid,+mknod,+setfcap"}
	for _, word := range pod.Containers[0].Command {
		args = append(args, strings.NewReplacer(paths...).Replace(word))
	}
	out, err := exec.CommandContext(t.Context(), "setpriv", args...).CombinedOutput()
	return string(out), err
}

// inDirectory returns the output of a script that must succeed.
func inDirectory(t *testing.T, dir, script string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "bash", "-euo", "pipefail", "-c", script)
	cmd.Dir = dir
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("%s: %v\n%s", script, err, out)
	}
	return string(out)
}

func TestRecipeCopiesFiles(t *testing.T) {
	t.Parallel()
	from, to := t.TempDir(), t.TempDir()
	claims := map[string]string{"data-old": from, "data": to}
	inDirectory(t, to, "mkdir -m 700 lost+found")
	inDirectory(t, from, `mkdir -m 700 lost+found private empty
		echo one >.hidden; echo two >'private/a b'; ln 'private/a b' hard; ln -s /nowhere soft; mkfifo pipe
		echo three >sparse; truncate -s 64M sparse; echo four >>sparse
		chown -hR 999:998 . private; chown 5:6 .hidden; chmod 4750 .hidden; chmod 2770 .
		touch -h -d 2001-02-03 . soft hard private`)
	// The ACL is user::rw-, user:7:r--, group::r--, mask::r--, other::---.
	const acl = "\x02\x00\x00\x00" + "\x01\x00\x06\x00\xff\xff\xff\xff" + "\x02\x00\x04\x00\x07\x00\x00\x00" +
		"\x04\x00\x04\x00\xff\xff\xff\xff" + "\x10\x00\x04\x00\xff\xff\xff\xff" + "\x20\x00\x00\x00\xff\xff\xff\xff"
	attributes := map[string]string{"user.colour": "blue", "system.posix_acl_access": acl}
	for name, value := range attributes {
		testkit.Check(t, unix.Setxattr(filepath.Join(from, "hard"), name, []byte(value), 0))
	}
	const list = `find . -printf '%p %y %m %U:%G %n %T@ %l\n' | sort; find . -type f -exec sha256sum {} + | sort`
	want := inDirectory(t, from, list)

	if out, err := runCopy(t, claims); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	if got := inDirectory(t, to, list); got != want {
		t.Errorf("the copy has\n%s\nwant\n%s", got, want)
	}
	for name, value := range attributes {
		got := make([]byte, len(value))
		if _, err := unix.Getxattr(filepath.Join(to, "hard"), name, got); err != nil || string(got) != value {
			t.Errorf("%s is %q: %v", name, got, err)
		}
	}
	var sparse unix.Stat_t
	if err := unix.Stat(filepath.Join(to, "sparse"), &sparse); err != nil || sparse.Blocks*512 > sparse.Size/4 {
		t.Errorf("the sparse file takes %d sectors: %v", sparse.Blocks, err)
	}

	// A second copy would overwrite what the workload has written since.
	want = inDirectory(t, to, "echo newer >hard; "+list)
	if out, err := runCopy(t, claims); err == nil || !strings.Contains(out, "not empty") || inDirectory(t, to, list) != want {
		t.Errorf("a second copy: %v\n%s", err, out)
	}
}

// storageProfile has the fields of CDI's StorageProfile that the recipe sets.
type storageProfile struct {
	metav1.TypeMeta
	Metadata metav1.ObjectMeta `json:"metadata"`
	Spec     struct {
		CloneStrategy     string `json:"cloneStrategy"`
		ClaimPropertySets []struct {
			AccessModes []corev1.PersistentVolumeAccessMode `json:"accessModes"`
			VolumeMode  corev1.PersistentVolumeMode         `json:"volumeMode"`
		} `json:"claimPropertySets"`
	} `json:"spec"`
}

// Gabion provisions and clones each kind of claim that CDI would derive from the profile.
func TestRecipeForKubeVirt(t *testing.T) {
	t.Parallel()
	var profile storageProfile
	testkit.Check(t, yaml.UnmarshalStrict([]byte(recipe(t, "kind: StorageProfile")), &profile))
	if profile.Spec.CloneStrategy != "csi-clone" || len(profile.Spec.ClaimPropertySets) == 0 {
		t.Fatalf("the profile is %+v", profile.Spec)
	}
	class, err := there.Client.StorageV1().StorageClasses().Get(t.Context(), profile.Metadata.Name, metav1.GetOptions{})
	testkit.Check(t, err)
	s := newSpace(t)
	immediate := s.class(class.Parameters) // as if CDI's pod were scheduled
	for i, set := range profile.Spec.ClaimPropertySets {
		kind := func(c *corev1.PersistentVolumeClaim) {
			c.Spec.AccessModes, c.Spec.VolumeMode = set.AccessModes, &set.VolumeMode
		}
		image, disk := fmt.Sprint("image-", i), fmt.Sprint("disk-", i)
		s.claim(image, immediate, "1Gi", kind)
		s.bound(image)
		s.claim(disk, immediate, "1Gi", kind, of(lab.OfClaim(image)))
		if got := s.bound(disk).Spec.VolumeMode; *got != set.VolumeMode {
			t.Errorf("the clone's mode is %s, want %s", *got, set.VolumeMode)
		}
	}
}

// The class of Velero's recipe stores a snapshot in the backup target.
func TestRecipeForVelero(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.shell("kubectl apply -f -", recipe(t, "gabion-velero"))
	defer s.shell("kubectl delete volumesnapshotclass gabion-velero", "")
	s.claim("data", s.class(nil), "1Gi")
	s.use("data", "n1", true)
	class, claim := "gabion-velero", "data"
	_, err := there.SnapshotOf(t.Context(), s.name, "velero", snapshotv1.VolumeSnapshotSpec{
		VolumeSnapshotClassName: &class, Source: snapshotv1.VolumeSnapshotSource{PersistentVolumeClaimName: &claim},
	})
	testkit.Check(t, err)
	defer s.shell("kubectl delete volumesnapshot velero", "")
	s.discard("data")
	s.gabion("volume", "purge", s.name+"/data")

	// Velero reuses the claim's class, which a disaster recovery may have left behind.
	s.claim("data", s.class(map[string]string{"restoreTarget": "default", "restoreBackup": "latest"}), "1Gi", of(lab.OfSnapshot("velero")))
	if writer := s.use("data", "n2", false); writer != "n1" {
		t.Errorf("the restored claim has the data of %q", writer)
	}
}
