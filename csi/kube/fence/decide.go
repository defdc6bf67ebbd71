package fence

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/internal/text"
)

// The annotation that records a node's fencing state, and its values.
const (
	Annotation   = driver.Name + "/fence"
	revoking     = "revoking"
	outOfService = "out-of-service"
)

// Taint tells Kubernetes that a node is shut down.
var Taint = kube.Taint{Key: "node.kubernetes.io/out-of-service", Value: "nodeshutdown", Effect: "NoExecute"}

func isTaint(t kube.Taint) bool { return t.Key == Taint.Key }

// volumes is the prefix of this driver's volume names in a Node's status. The volume id follows it.
const volumes = "kubernetes.io/csi/" + driver.Name + "^"

// sight holds all inputs of the decision about one node.
type sight struct {
	node       kube.Node
	silent     time.Duration // how long the node has been unreachable
	grace      time.Duration
	widespread bool // so many nodes are unreachable that the cause is probably elsewhere
	// attached lists the volumes still attached in the metadata service. It is set only for a node
	// that is out of service.
	attached []string
}

// step is the next action for a node.
type step int

const (
	rest     step = iota
	postpone      // for the reason given
	mark          // annotate the node for fencing
	shutOut       // revoke its attachments, then taint it
	forget        // remove the annotation
	release       // lift the fence from a recovered node
)

// decide implements the node states of DESIGN.md. With postpone, it also returns the reason.
func decide(s sight) (step, string) {
	tainted := slices.ContainsFunc(s.node.Spec.Taints, isTaint)
	switch s.node.Metadata.Annotations[Annotation] {
	case revoking:
		if tainted {
			return forget, ""
		}
		return shutOut, ""
	case outOfService:
		if !tainted {
			return forget, ""
		}
		return s.returned()
	}
	if tainted {
		return rest, ""
	}
	return s.died()
}

// died counts only Ready=Unknown. A kubelet that reports Ready=False is alive, and stops its own pods.
func (s sight) died() (step, string) {
	ours, others := split(s.node.Status.Attached())
	switch {
	case s.node.Ready().Status != kube.Unknown || s.silent < s.grace || len(ours) == 0:
		return rest, ""
	case s.widespread:
		return postpone, "Kubernetes has lost contact with more than half of its nodes. The nodes are unlikely to be the " +
			"cause, so none is fenced: check the control plane and its network."
	case len(others) > 0:
		return postpone, fmt.Sprintf("The node is not fenced, because it also has volumes that Gabion cannot revoke: %s. Make sure "+
			"that the machine is off, then run: kubectl taint node %s %s=%s:%s", some(others), s.node.Metadata.Name, Taint.Key, Taint.Value, Taint.Effect)
	}
	return mark, ""
}

func (s sight) returned() (step, string) {
	if s.node.Ready().Status != kube.True {
		return rest, ""
	}
	left, _ := split(slices.Concat(s.node.Status.Attached(), s.node.Status.VolumesInUse))
	left = append(left, s.attached...)
	slices.Sort(left)
	if left = slices.Compact(left); len(left) > 0 {
		return postpone, fmt.Sprintf("The node is back, but stays out of service while it has volumes from before it was fenced: %s. "+
			"If this persists, delete the pods on it that use them.", some(left))
	}
	return release, ""
}

// split separates this driver's volume ids from the names of other volumes.
func split(names []string) (ours, others []string) {
	for _, name := range names {
		if id, ok := strings.CutPrefix(name, volumes); ok {
			ours = append(ours, id)
		} else {
			others = append(others, name)
		}
	}
	return ours, others
}

// some formats a list of names, abbreviating a long one.
func some(names []string) string { return text.FirstFew(names, 5) }
