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

func TestServersReadTheChartsBackupPolicies(t *testing.T) {
	objects := render(t, `backups: {secret: vault, policies: [{schedule: "@daily", keepWeekly: 4, skipTemporary: true, expirePurged: 30d}, {namespace: "123", schedule: none}]}`)
	pod := pods(t, objects)["StatefulSet/gabion-server"]
	at := slices.IndexFunc(pod.Volumes, func(v corev1.Volume) bool { return v.ConfigMap != nil && v.ConfigMap.Name == "gabion-backup-policies" })
	if at < 0 || !slices.ContainsFunc(pod.Containers[0].VolumeMounts, func(m corev1.VolumeMount) bool {
		return m.Name == pod.Volumes[at].Name && slices.Contains(pod.Containers[0].Args, "--backup-policies="+m.MountPath+"/policies.yaml")
	}) {
		t.Fatalf("the arguments %q do not match the volumes %v", pod.Containers[0].Args, pod.Volumes)
	}
	const want = "policies:\n- expire-purged: 30d\n  keep-weekly: 4\n  schedule: '@daily'\n  skip-temporary: true\n- namespace: \"123\"\n  schedule: none"
	if got := objects["ConfigMap/gabion-backup-policies"].(*corev1.ConfigMap).Data["policies.yaml"]; got != want {
		t.Errorf("the file is\n%s", got)
	}
}

func TestPoliciesWithTargetsFromAFlag(t *testing.T) {
	objects := render(t, "backups: {policies: [{schedule: daily}]}\nserver: {extraArgs: [--backup-targets=/own/targets.yaml]}")
	if objects["ConfigMap/gabion-backup-policies"] == nil {
		t.Error("the servers get no policies")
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
		"backups: {secret: Not a name}":                           "/backups/secret",
		"backups: {secret: a, policies: [{schedule: nightly}]}":   `backups.policies[0].schedule is "nightly", but it must be a cron`,
		"backups: {secret: a, policies: [{schedule: 0 2 * *}]}":   `backups.policies[0].schedule is "0 2 * *"`,
		"backups: {policies: [{schedule: none}, {schedule: 1h}]}": "backups.policies[1].schedule needs a backup target",
		"backups: {secrets: vault}":                               "secrets",
		"backups: {policies: [{keep: 3}]}":                        "schedule",
		"backups: {policies: [{schedule: 1h, expirePurged: 30}]}": "/backups/policies/0/expirePurged",
		external + "backups: {policies: [{schedule: 1h}]}":        "--backup-policies",
		external + "backups: {secret: vault}":                     "--backup-targets",
	} {
		if _, _, err := deploy.Render(values); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v", values, err)
		}
	}
}
