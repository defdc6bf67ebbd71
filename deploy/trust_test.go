package deploy_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"

	corev1 "k8s.io/api/core/v1"
)

// All pods of an installation agree on whether they use the trust ConfigMap.
func TestValuesSelectTLS(t *testing.T) {
	const reused = "tls: null\nencryption: null\n" // --reuse-values of a release without these
	for values, want := range map[string]bool{
		"":                         true,
		"insecure: true":           false,
		reused + "insecure: true":  false,
		reused + "insecure: false": true,
		external:                   false,
		"servers: ['a:1']":         false,

		external + "tls: {externalServers: true}":       true,
		"servers: ['a:1']\nserver: {hostNetwork: true}": true,
	} {
		t.Run(values, func(t *testing.T) {
			objects := render(t, values)
			trust, exists := objects["ConfigMap/gabion-trust"].(*corev1.ConfigMap)
			if exists != want || exists && trust.Data != nil {
				t.Errorf("the ConfigMap is %v", trust)
			}
			for name, pod := range pods(t, objects) {
				args := pod.Containers[0].Args
				token := slices.ContainsFunc(pod.Volumes, func(v corev1.Volume) bool { return v.Projected != nil })
				if slices.Contains(args, "--kube-trust=$(NAMESPACE)/gabion") != want || token != want {
					t.Errorf("%s has the arguments %v; token: %t", name, args, token)
				}
				if name == "StatefulSet/gabion-server" && (slices.Contains(args, "--tls=stored") != want || slices.Contains(args, "--insecure") == want) {
					t.Errorf("the server has the arguments %v", args)
				}
			}
		})
	}
}

// A server that is meant to join external servers does not bootstrap a plain cluster without them.
func TestNoImplicitPlainCluster(t *testing.T) {
	for _, v := range pods(t, render(t, "servers: ['a:1']"))["StatefulSet/gabion-server"].Containers[0].Env {
		t.Setenv(v.Name, v.Value)
	}
	all := set(t, 1)
	all[0].start(t, "n0", all)
	all[0].says(t, "cannot join the cluster yet")
}

func TestOnlyEssentialModulesStopANode(t *testing.T) {
	command := pods(t, render(t, ""))["DaemonSet/gabion-node"].InitContainers[0].Command
	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, "modprobe"), []byte("#!/bin/sh\n[ $1 != $MISSING ]"), 0o700); err != nil {
		t.Fatal(err)
	}
	for module, essential := range map[string]bool{"nbd": true, "tcp_diag": true, "tls": false, "dm-crypt": false} {
		cmd := exec.Command(command[0], command[1:]...)
		cmd.Env = []string{"PATH=" + dir, "MISSING=" + module}
		if warning, err := cmd.Output(); (err != nil) != essential || !essential && len(warning) == 0 {
			t.Errorf("without %s: %v: %q", module, err, warning)
		}
	}
}
