package deploy_test

import (
	"slices"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"

	"github.com/gabion-storage/gabion/deploy"
)

func TestOnlyServersMountTheBackupSecret(t *testing.T) {
	for _, values := range []string{"backups: {secret: vault}", "backups: {secret: vault}\ninsecure: true"} {
		for name, pod := range pods(t, render(t, values)) {
			at := slices.IndexFunc(pod.Volumes, func(v corev1.Volume) bool { return v.Secret != nil && v.Secret.SecretName == "vault" })
			if (at >= 0) != (name == "StatefulSet/gabion-server") {
				t.Fatalf("%s has the volumes %v", name, pod.Volumes)
			}
			if at < 0 {
				continue
			}
			volume, c := pod.Volumes[at], pod.Containers[0]
			if s := volume.Secret; s.Optional == nil || !*s.Optional || s.DefaultMode == nil || *s.DefaultMode != 0o400 {
				t.Errorf("the Secret is %v, want it optional and private", s)
			}
			if !slices.ContainsFunc(c.VolumeMounts, func(m corev1.VolumeMount) bool {
				return m.Name == volume.Name && m.ReadOnly && slices.Contains(c.Args, "--backup-targets="+m.MountPath+"/targets.yaml")
			}) {
				t.Errorf("the arguments %q do not match the mounts %v", c.Args, c.VolumeMounts)
			}
		}
	}
}

func TestNoBackupTargetsByDefault(t *testing.T) {
	for _, values := range []string{"", "backups: null"} { // the latter as with --reuse-values
		if manifests, _, err := deploy.Render(values); err != nil || strings.Contains(manifests, "/etc/gabion/backups") {
			t.Errorf("%q: %v, or the targets are mounted", values, err)
		}
	}
}

func TestBadBackupValues(t *testing.T) {
	for values, want := range map[string]string{
		"backups: {secret: Not a name}":       "/backups/secret",
		"backups: {secrets: vault}":           "secrets",
		external + "backups: {secret: vault}": "--backup-targets",
	} {
		if _, _, err := deploy.Render(values); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v", values, err)
		}
	}
}
