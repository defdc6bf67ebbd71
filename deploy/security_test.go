package deploy_test

import (
	"encoding/json"
	"slices"
	"strings"
	"testing"

	rbacv1 "k8s.io/api/rbac/v1"
)

func TestSecurityContexts(t *testing.T) {
	const (
		server       = `{"capabilities":{"add":["IPC_LOCK","SYS_RESOURCE"],"drop":["ALL"]},"seLinuxOptions":{"type":"spc_t"},"runAsUser":0,"readOnlyRootFilesystem":true,"allowPrivilegeEscalation":false,"seccompProfile":{"type":"RuntimeDefault"}}`
		node         = `{"privileged":true,"readOnlyRootFilesystem":true}`
		controller   = `{"capabilities":{"drop":["ALL"]},"readOnlyRootFilesystem":true,"allowPrivilegeEscalation":false}`
		controlPod   = `{"runAsUser":65532,"runAsNonRoot":true,"seccompProfile":{"type":"RuntimeDefault"}}`
		ofOldRelease = "openshift: null\nserver: {securityContext: null}\nnode: {securityContext: null}\ncontroller: {securityContext: null, podSecurityContext: null}"
	)
	for _, x := range []struct{ values, server, node, controller, controlPod string }{
		{"", server, node, controller, controlPod},
		{ofOldRelease, server, node, controller, controlPod},
		{
			"server: {securityContext: {seLinuxOptions: null, runAsUser: 1000000, capabilities: {drop: [ALL]}}}\n" +
				"node: {securityContext: {readOnlyRootFilesystem: false}}\n" +
				"controller: {securityContext: {runAsGroup: 7}, podSecurityContext: {runAsUser: null}}",
			strings.NewReplacer(`"add":["IPC_LOCK","SYS_RESOURCE"],`, "", `"seLinuxOptions":{"type":"spc_t"},`, "", ":0,", ":1000000,").Replace(server),
			`{"privileged":true,"readOnlyRootFilesystem":false}`,
			strings.Replace(controller, `"readOnly`, `"runAsGroup":7,"readOnly`, 1),
			strings.Replace(controlPod, `"runAsUser":65532,`, "", 1),
		},
	} {
		all := pods(t, render(t, x.values+"\nsnapshots: {enabled: true}"))
		expect := func(name string, context any, want string) {
			t.Helper()
			if got, err := json.Marshal(context); err != nil || string(got) != want {
				t.Errorf("%q: %s has\n%s, want\n%s: %v", x.values, name, got, want, err)
			}
		}
		expect("the server", all["StatefulSet/gabion-server"].Containers[0].SecurityContext, x.server)
		expect("the node plugin", all["DaemonSet/gabion-node"].Containers[0].SecurityContext, x.node)
		expect("the controller's pod", all["Deployment/gabion-controller"].SecurityContext, x.controlPod)
		for _, c := range all["Deployment/gabion-controller"].Containers {
			expect(c.Name, c.SecurityContext, x.controller)
		}
	}
}

// Only the accounts of pods that the chart runs may use an SCC, and only on request.
func TestOpenShift(t *testing.T) {
	for values, want := range map[string][]string{
		"":                                      nil,
		"openshift: {enabled: true}":            {"gabion-controller nonroot-v2", "gabion-node privileged", "gabion-server privileged"},
		external + "openshift: {enabled: true}": {"gabion-controller nonroot-v2", "gabion-node privileged"},
	} {
		objects := render(t, values)
		var got []string
		for _, o := range objects {
			binding, ok := o.(*rbacv1.RoleBinding)
			if !ok {
				continue
			}
			for _, rule := range objects["Role/"+binding.RoleRef.Name].(*rbacv1.Role).Rules {
				if slices.Contains(rule.Resources, "securitycontextconstraints") && slices.Equal(rule.Verbs, []string{"use"}) {
					got = append(got, binding.Subjects[0].Name+" "+strings.Join(rule.ResourceNames, ","))
				}
			}
		}
		if slices.Sort(got); !slices.Equal(got, want) {
			t.Errorf("%q: got %q, want %q", values, got, want)
		}
	}
}
