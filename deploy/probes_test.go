package deploy_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"strings"
	"testing"
	"time"
)

// A sidecar does not answer its liveness probe until a server runs, which can take any time.
func TestSidecarsOutlastAnOutage(t *testing.T) {
	for _, c := range pods(t, render(t, everything))["Deployment/gabion-controller"].Containers[1:] {
		p := c.StartupProbe
		if p == nil || !reflect.DeepEqual(p.ProbeHandler, c.LivenessProbe.ProbeHandler) {
			t.Errorf("%s: the startup probe %v does not defer the liveness probe", c.Name, p)
		} else if limit := time.Duration(p.PeriodSeconds) * time.Duration(p.FailureThreshold) * time.Second; limit < 30*24*time.Hour {
			t.Errorf("%s is killed after %v", c.Name, limit)
		}
	}
}

// A server's pod cannot become ready until 15 s after the server has started.
func TestStartupProbeWaits(t *testing.T) {
	probe := pods(t, render(t, ""))["StatefulSet/gabion-server"].Containers[0].StartupProbe
	if probe.TimeoutSeconds <= 15 {
		t.Errorf("the probe times out after %d s", probe.TimeoutSeconds)
	}
	tools := t.TempDir()
	if err := os.WriteFile(filepath.Join(tools, "sleep"), []byte("#!/bin/sh\necho slept $1"), 0o700); err != nil {
		t.Fatal(err)
	}
	all := set(t, 2)
	expect := func(success bool, words string) {
		t.Helper()
		cmd := exec.Command(probe.Exec.Command[0], probe.Exec.Command[1:]...)
		cmd.Env = []string{"PATH=" + tools + ":" + os.Getenv("PATH"), "POD_IP=" + all[1].address}
		if out, err := cmd.CombinedOutput(); (err == nil) != success || !strings.Contains(string(out), words) {
			t.Fatalf("the probe ends with %v and prints %q, want %q", err, out, words)
		}
	}
	expect(false, "Connection refused")
	all[1].start(t, "n1", all)
	all[1].says(t, "cannot join the cluster yet")
	expect(false, "no server of --join has answered yet")
	all[0].start(t, "n0", all)
	all[1].says(t, `"ready"`)
	expect(true, "slept 15\n")
}
