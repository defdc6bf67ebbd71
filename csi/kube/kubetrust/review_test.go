package kubetrust

import (
	"errors"
	"net/http"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const nodeToken = `{"authenticated": true, "audiences": ["csi.gabion.dev"], "user": {
	"username": "system:serviceaccount:storage:gabion-node",
	"extra": {"authentication.kubernetes.io/pod-name": ["p"], "authentication.kubernetes.io/pod-uid": ["1"]}}}`

var node1 = &metapb.Identity{Role: metapb.Identity_NODE, Name: "n1"}

func TestReview(t *testing.T) {
	api := newFakeAPI(t)
	for name, x := range map[string]struct{ identity, old, new, refusal string }{
		"node":               {"node:n1", "", "", ""},
		"server":             {"server:n1", "-node", "-server", ""},
		"controller":         {"controller:p", "-node", "-controller", ""},
		"page":               {"read-only:p", "-node", "-ui", ""},
		"another page":       {"read-only:q", "-node", "-ui", "belongs to pod p"},
		"node as page":       {"read-only:p", "", "", "needs system:serviceaccount:storage:gabion-ui"},
		"page as controller": {"controller:p", "-node", "-ui", "the role needs"},
		"another node":       {"node:n2", "", "", `runs on node "n1"`},
		"another server":     {"server:n2", "-node", "-server", `runs on node "n1"`},
		"another controller": {"controller:q", "-node", "-controller", "belongs to pod p"},
		"another role":       {"server:n1", "", "", "needs system:serviceaccount:storage:gabion-server"},
		"admin":              {"admin:n1", "-node", "-admin", "no ServiceAccount has that role"},
		"another namespace":  {"node:n1", ":storage:", ":default:", "the role needs"},
		"invalid":            {"node:n1", "true", `false, "error": "expired"`, "expired"},
		"audience ignored":   {"node:n1", `"csi.gabion.dev"`, "", "audience csi.gabion.dev"},
		"unbound":            {"node:n1", `["p"]`, "[]", "not bound to a pod"},
		"deleted pod":        {"node:n1", `["p"]`, `["q"]`, "pod q was deleted"},
		"replaced pod":       {"node:n1", `["1"]`, `["0"]`, "pod p was deleted"},
	} {
		t.Run(name, func(t *testing.T) {
			id, err := metapb.ParseIdentity(x.identity)
			testkit.Check(t, err)
			err = api.client.Review(t.Context(), strings.Replace(nodeToken, x.old, x.new, 1), id)
			if x.refusal == "" {
				testkit.Check(t, err)
			} else {
				wantError(t, err, block.ErrPermission, x.refusal)
			}
		})
	}
}

func TestServerWithoutPermissionDoesNotBlameThePod(t *testing.T) {
	api := newFakeAPI(t)
	api.change(func() { api.status = http.StatusForbidden })
	if err := api.client.Review(t.Context(), nodeToken, node1); !errors.Is(err, block.ErrUnavailable) || errors.Is(err, block.ErrPermission) {
		t.Fatal(err)
	}
}
