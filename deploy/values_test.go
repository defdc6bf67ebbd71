package deploy_test

import (
	"fmt"
	"reflect"
	"slices"
	"testing"

	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
)

func TestDevices(t *testing.T) {
	pod := pods(t, render(t, "server: {devices: [/dev/a, '/dev/$(X)'], nodeDevices: {n2: [/dev/b], n3: [], n4: null}}"))["StatefulSet/gabion-server"]
	c := pod.InitContainers[0]
	want := []string{"--device=/dev/a", "--device=/dev/$$(X)", "--device=n2=/dev/b", "--device=n3=", "--allow-file=/etc/gabion/devices/allowed"}
	if !slices.Equal(c.Args[3:], want) {
		t.Errorf("the arguments are %q", c.Args)
	}
	if *c.VolumeMounts[0].MountPropagation != corev1.MountPropagationBidirectional || !*c.SecurityContext.Privileged {
		t.Error("the mounts would not reach the node")
	}
	if pod.Containers[0].SecurityContext.Privileged != nil {
		t.Error("the server is privileged")
	}
}

func TestDiskKeeper(t *testing.T) {
	const values, server = "server: {devices: [/dev/a], overwrite: [data-0123456789abcdef]", "StatefulSet/gabion-server"
	objects := render(t, values+", allowedDevices: [/dev/b, '/dev/nvme*']}")
	pod := pods(t, objects)[server]
	prepare, keeper := pod.InitContainers[0], pod.Containers[1]
	if !slices.Equal(prepare.Args[:5], keeper.Args[:5]) || !slices.Contains(prepare.Args, "--overwrite=data-0123456789abcdef") {
		t.Errorf("the arguments are %q and %q", prepare.Args, keeper.Args)
	}
	if !reflect.DeepEqual(prepare.VolumeMounts, keeper.VolumeMounts) {
		t.Errorf("the mounts are %v and %v", prepare.VolumeMounts, keeper.VolumeMounts)
	}
	if *keeper.VolumeMounts[0].MountPropagation != corev1.MountPropagationBidirectional || keeper.ReadinessProbe != nil {
		t.Errorf("the keeper is %+v", keeper)
	}
	if objects["ConfigMap/gabion-devices"] == nil || !reflect.DeepEqual(pod, pods(t, render(t, values+"}"))[server]) {
		t.Error("allowing a device does nothing, or restarts the servers")
	}
}

// The values of a pod add to what the chart needs, and replace none of it.
func TestPodValues(t *testing.T) {
	const added = `podLabels: {own: label}, podAnnotations: {own: note}, priorityClassName: own, env: [{name: OWN, value: a}],
  extraVolumes: [{name: own, emptyDir: {}}], extraVolumeMounts: [{name: own, mountPath: /own}],
  affinity: {nodeAffinity: {}, podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: own}]}}`
	objects := render(t, "commonLabels: {team: storage}\nserver: {"+added+"}\ncontroller: {"+added+"}\nnode: {"+added+"}\n"+
		"ui: {enabled: true, passwordSecret: a, plainHTTP: true, "+added+"}")
	for name, o := range objects {
		if o.GetLabels()["team"] != "storage" {
			t.Errorf("%s lacks the common label", name)
		}
	}
	for component, pod := range map[string]corev1.PodTemplateSpec{
		"server":     objects["StatefulSet/gabion-server"].(*appsv1.StatefulSet).Spec.Template,
		"controller": objects["Deployment/gabion-controller"].(*appsv1.Deployment).Spec.Template,
		"node":       objects["DaemonSet/gabion-node"].(*appsv1.DaemonSet).Spec.Template,
		"ui":         objects["Deployment/gabion-ui"].(*appsv1.Deployment).Spec.Template,
	} {
		c, anti := pod.Spec.Containers[0], pod.Spec.Affinity.PodAntiAffinity
		required := anti.RequiredDuringSchedulingIgnoredDuringExecution
		for what, present := range map[string]bool{
			"labels":         pod.Labels["own"] == "label" && pod.Labels["team"] == "storage" && pod.Labels["app.kubernetes.io/component"] == component,
			"annotation":     pod.Annotations["own"] == "note",
			"priority class": pod.Spec.PriorityClassName == "own",
			"variable":       len(c.Env) > 1 && c.Env[len(c.Env)-1].Name == "OWN",
			"mount":          len(c.VolumeMounts) > 1 && c.VolumeMounts[len(c.VolumeMounts)-1].Name == "own",
			"volume":         pod.Spec.Volumes[len(pod.Spec.Volumes)-1].Name == "own",
			"affinity":       pod.Spec.Affinity.NodeAffinity != nil && required[len(required)-1].TopologyKey == "own",
			"own node":       component != "server" || required[0].TopologyKey == "kubernetes.io/hostname",
			"spreading":      component != "controller" || len(anti.PreferredDuringSchedulingIgnoredDuringExecution) == 2,
		} {
			if !present {
				t.Errorf("%s lacks its %s", component, what)
			}
		}
	}
}

// The chart accepts the spellings of the flags and of the classes.
func TestSpellingsOfValues(t *testing.T) {
	const values = `{servers: [%s], server: {directory: %s}, node: {kubeletDir: %s}, storageClasses: {own: {parameters: {%s}}}}`
	strict := render(t, fmt.Sprintf(values, `'a:7400', '10.0.0.1:7400', '[fd00::1]:7400', 'b:1'`, "/srv/g", "/k", `replicas: "2", encrypted: "true", iops: "2000000"`))
	loose := render(t, fmt.Sprintf(values, `a, 10.0.0.1, '[fd00::1]', 'b:1'`, "/srv/g/", "/k/", `replicas: 2, encrypted: true, iops: 2000000`))
	for name, want := range strict {
		if !reflect.DeepEqual(loose[name], want) {
			t.Errorf("%s is %v, want %v", name, loose[name], want)
		}
	}
	all := pods(t, render(t, "{tls: {certificateLifetime: 90d}, server: {rebuildAfter: 1.5h, scrubInterval: 2w}, node: {outageLimit: 1d12h}}"))
	args := slices.Concat(all["StatefulSet/gabion-server"].Containers[0].Args, all["DaemonSet/gabion-node"].Containers[0].Args)
	for _, want := range []string{"--certificate-lifetime=90d", "--rebuild-after=1.5h", "--scrub-interval=2w", "--outage-limit=1d12h"} {
		if !slices.Contains(args, want) {
			t.Errorf("%q lacks %s", args, want)
		}
	}
}
