package kubetrust

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// audience makes an enrollment token useless elsewhere, and other tokens useless here.
const audience = "csi.gabion.dev"

// boundPod is the pod for which the kubelet requested a token.
type boundPod struct{ name, uid string }

// Review implements service.TokenReviewer. Each role has its own ServiceAccount. Servers and node
// plugins have the name of their pod's node; the controller and the page have that of their pod.
func (c *Client) Review(ctx context.Context, token string, id *metapb.Identity) error {
	component, perNode := id.GetRole().Text(), false
	switch id.GetRole() {
	case metapb.Identity_SERVER, metapb.Identity_NODE:
		perNode = true
	case metapb.Identity_CONTROLLER:
	case metapb.Identity_READ_ONLY:
		component = "ui"
	default:
		return refuse(id, "no ServiceAccount has that role")
	}
	pod, err := c.authenticate(ctx, token, id, component)
	switch {
	case err != nil:
		return err
	case perNode:
		return c.checkNode(ctx, pod, id)
	case id.GetName() != pod.name:
		return refuse(id, "it belongs to pod "+pod.name)
	}
	return nil
}

// authenticate checks that a token belongs to the ServiceAccount of a component.
func (c *Client) authenticate(ctx context.Context, token string, id *metapb.Identity, component string) (boundPod, error) {
	status, err := c.api.ReviewToken(ctx, token, audience)
	account := fmt.Sprintf("system:serviceaccount:%s:%s-%s", c.namespace, c.name, component)
	names, uids := status.User.Extra["authentication.kubernetes.io/pod-name"], status.User.Extra["authentication.kubernetes.io/pod-uid"]
	switch {
	case err != nil:
		return boundPod{}, undecided(err)
	case !status.Authenticated || !slices.Contains(status.Audiences, audience):
		return boundPod{}, refuse(id, fmt.Sprintf("Kubernetes does not accept it for the audience %s: %.300s", audience, cmp.Or(status.Error, "no reason given")))
	case status.User.Username != account:
		return boundPod{}, refuse(id, fmt.Sprintf("it belongs to %s, but the role needs %s", status.User.Username, account))
	case len(names) != 1 || len(uids) != 1:
		return boundPod{}, refuse(id, "it is not bound to a pod: use a projected token")
	}
	return boundPod{names[0], uids[0]}, nil
}

// checkNode reads the pod, because tokens name its node only from Kubernetes 1.30 on. It compares
// the UID, because a StatefulSet reuses names and the API server caches reviews.
func (c *Client) checkNode(ctx context.Context, bound boundPod, id *metapb.Identity) error {
	pod, err := c.api.Pod(ctx, c.namespace, bound.name)
	switch {
	case errors.Is(err, block.ErrNotFound), err == nil && pod.Metadata.UID != bound.uid:
		return refuse(id, fmt.Sprintf("its pod %s was deleted", bound.name))
	case err != nil:
		return undecided(err)
	case pod.Spec.NodeName == "" || pod.Spec.NodeName != id.GetName():
		return refuse(id, fmt.Sprintf("its pod %s runs on node %q", bound.name, pod.Spec.NodeName))
	}
	return nil
}

func refuse(id *metapb.Identity, reason string) error {
	return fmt.Errorf("%w: the ServiceAccount token is not valid for %s: %s", block.ErrPermission, id.Text(), reason)
}

// undecided hides the cause's sentinel: if the API server refuses this server, the caller is not at
// fault and should try again.
func undecided(cause error) error {
	return fmt.Errorf("%w: the server cannot review ServiceAccount tokens: %v", block.ErrUnavailable, cause)
}
