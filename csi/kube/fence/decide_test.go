package fence

import (
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/csi/kube"
)

const (
	ours   = volumes + "3b241101-e2bb-4255-8caf-4136c566a962"
	theirs = "kubernetes.io/csi/other.example.com^v1"
)

// nodeAs is a node by its annotation, whether it has the taint, what Ready says, and what Kubernetes attached.
func nodeAs(annotation string, tainted bool, ready string, attached ...string) kube.Node {
	n := kube.Node{Metadata: kube.Metadata{Name: "n1", UID: "u1"}}
	if annotation != "" {
		n.Metadata.Annotations = map[string]string{Annotation: annotation}
	}
	if tainted {
		n.Spec.Taints = []kube.Taint{{Key: "other", Effect: "NoSchedule"}, Taint}
	}
	n.Status.Conditions = []kube.Condition{{Type: "DiskPressure", Status: kube.True}, {Type: "Ready", Status: ready, LastTransitionTime: "2026-01-01T00:00:00Z"}}
	for _, name := range attached {
		n.Status.VolumesAttached = append(n.Status.VolumesAttached, kube.AttachedVolume{Name: name})
	}
	return n
}

func TestDecide(t *testing.T) {
	const grace = 15 * time.Second
	using := nodeAs(outOfService, true, kube.True)
	using.Status.VolumesInUse = []string{ours}
	for name, c := range map[string]struct {
		sight
		want step
		says string
	}{
		"well":                             {sight{node: nodeAs("", false, kube.True, ours)}, rest, ""},
		"silent for a moment":              {sight{node: nodeAs("", false, kube.Unknown, ours), silent: grace - 1}, rest, ""},
		"silent for long":                  {sight{node: nodeAs("", false, kube.Unknown, ours), silent: grace}, mark, ""},
		"its kubelet says it is not ready": {sight{node: nodeAs("", false, "False", ours), silent: grace}, rest, ""},
		"never reported":                   {sight{node: kube.Node{}, silent: grace}, rest, ""},
		"dead without a volume":            {sight{node: nodeAs("", false, kube.Unknown), silent: grace}, rest, ""},
		"dead with another driver's":       {sight{node: nodeAs("", false, kube.Unknown, theirs), silent: grace}, rest, ""},
		"dead with another driver's, too":  {sight{node: nodeAs("", false, kube.Unknown, ours, theirs), silent: grace}, postpone, theirs},
		"most are silent":                  {sight{node: nodeAs("", false, kube.Unknown, ours), silent: grace, widespread: true}, postpone, "control plane"},
		"tainted by hand":                  {sight{node: nodeAs("", true, kube.Unknown, ours), silent: grace}, rest, ""},

		"being fenced":                      {sight{node: nodeAs(revoking, false, kube.Unknown, ours)}, shutOut, ""},
		"being fenced, most are silent":     {sight{node: nodeAs(revoking, false, kube.Unknown, ours), widespread: true}, shutOut, ""},
		"being fenced, back too early":      {sight{node: nodeAs(revoking, false, kube.True, ours)}, shutOut, ""},
		"being fenced, tainted by hand":     {sight{node: nodeAs(revoking, true, kube.Unknown, ours)}, forget, ""},
		"out of service":                    {sight{node: nodeAs(outOfService, true, kube.Unknown)}, rest, ""},
		"out of service, taint gone":        {sight{node: nodeAs(outOfService, false, kube.Unknown)}, forget, ""},
		"back, kubelet not ready":           {sight{node: nodeAs(outOfService, true, "False")}, rest, ""},
		"back, to be detached":              {sight{node: nodeAs(outOfService, true, kube.True, ours)}, postpone, "3b241101"},
		"back, still mounted":               {sight{node: using}, postpone, "3b241101"},
		"back, storage has an attachment":   {sight{node: nodeAs(outOfService, true, kube.True), attached: []string{"v7"}}, postpone, "v7"},
		"back and clean":                    {sight{node: nodeAs(outOfService, true, kube.True)}, release, ""},
		"back and clean but for a stranger": {sight{node: nodeAs(outOfService, true, kube.True, theirs)}, release, ""},
	} {
		c.grace = grace
		if got, why := decide(c.sight); got != c.want || !strings.Contains(why, c.says) || (why != "") != (got == postpone) {
			t.Errorf("%s: step %d, %q", name, got, why)
		}
	}
}

func TestSome(t *testing.T) {
	if got := some([]string{"a", "b", "c", "d", "e", "f", "g"}); got != "a, b, c, d, e and 2 more" {
		t.Error(got)
	}
}
