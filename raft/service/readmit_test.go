package service

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// registration returns the request of a server of n3, whose process is named like its directory.
func registration(directory string, disks ...*metapb.Disk) *metapb.RegisterNodeRequest {
	n := node("n3")
	n.Rack, n.Directory, n.Process = "r3", directory, directory
	return &metapb.RegisterNodeRequest{Node: n, Disks: disks, Joining: disks == nil}
}

func wantRefusal(t *testing.T, err, kind error, reason string) {
	t.Helper()
	if !errors.Is(err, kind) || !strings.Contains(err.Error(), reason) {
		t.Fatalf("got %v, want %v with %q", err, kind, reason)
	}
}

func TestReadmission(t *testing.T) {
	t.Parallel()
	w, d, _ := rebuilding(t, 2)
	ctx, kept, missing := t.Context(), disk(3, 100*gib), disk(4, 100*gib)
	register := func(in *metapb.RegisterNodeRequest) error { return errorOf(w.RegisterNode(ctx, in)) }
	readmit := func(name string) error {
		return errorOf(w.service.ReadmitNode(ctx, &metapb.ReadmitNodeRequest{Name: name}))
	}
	testkit.Check(t, register(registration("old", kept, missing)))
	wantRefusal(t, readmit("n9"), block.ErrNotFound, "no node")
	wantRefusal(t, readmit("n1"), block.ErrInUse, "stop it first")
	wantRefusal(t, readmit("n3"), block.ErrUnavailable, "silent for 10s")
	w.clock.pass(time.Minute)
	w.beat(d...)
	wantRefusal(t, register(registration("new")), block.ErrInUse, "`gabion node readmit n3`")

	testkit.Check(t, errors.Join(readmit("n3"), readmit("n3")))
	says(t, w.status(), "node n3", "The node is down")
	wantRefusal(t, errorOf(w.ReportDisks(ctx, &metapb.ReportDisksRequest{Node: "n3", Process: "old"})), block.ErrNotFound, "")
	wantRefusal(t, register(registration("old", kept)), block.ErrInUse, "was retired")

	testkit.Check(t, errors.Join(register(registration("new")), register(registration("new"))))
	if w.lost(kept) || w.lost(missing) {
		t.Fatal("a disk is lost before the server has opened its disks")
	}
	wantRefusal(t, register(registration("rival")), block.ErrInUse, "another data directory")
	w.restart()
	testkit.Check(t, register(registration("new", kept)))
	if w.lost(kept) || !w.lost(missing) {
		t.Fatalf("lost: the disk that returned %t, the other %t", w.lost(kept), w.lost(missing))
	}
	testkit.Check(t, register(registration("new", missing)))
	if w.lost(kept) || w.lost(missing) {
		t.Fatalf("after an ordinary restart, lost: the absent disk %t, the late one %t", w.lost(kept), w.lost(missing))
	}

	w.clock.pass(time.Minute)
	old := registration("old")
	old.Readmit = true
	wantRefusal(t, register(old), block.ErrInUse, "was retired")
	testkit.Check(t, register(registration("new", kept)))
}

func TestReadmittedServerHasNoVote(t *testing.T) {
	t.Parallel()
	n1, n2, n3, end := threeVoters(t)
	successor := startPeer(t, "n3", "r3", t.TempDir(), false)
	in := &metapb.RegisterNodeRequest{Node: successor.describe(), Joining: true, Readmit: true}
	wantRefusal(t, errorOf(n1.RegisterNode(t.Context(), in)), block.ErrInUse, "runs at")
	end()
	n3.stop(t)
	beat(t, n1, n2)
	testkit.Must(n1.RegisterNode(t.Context(), in))
	if voters, _ := n1.node.Members(); !slices.Equal(slices.Sorted(slices.Values(voters)), []string{"n1", "n2"}) {
		t.Fatalf("the voters are %v", voters)
	}
	beat(t, n1, successor)
	nodesAt(t, n1, func(roles map[string]metapb.Node_Role) bool { return voting(roles) == 3 })
}

// Only Kubernetes may vouch for a removed name, and never for one that an operator has revoked.
func TestRemovedNameEnrolls(t *testing.T) {
	t.Parallel()
	w := newTLSWorld(t, metapb.TLSMode_TLS_REQUIRED)
	pod := byKubernetes("server:n2", "pod", "server:n2")
	joinAndLeave := func(in *metapb.EnrollRequest) {
		w.ok(w.enroll(in))
		w.ok(w.join(node("n2")))
		w.clock.pass(time.Minute)
		testkit.Must(w.service.RemoveNode(w.admin, &metapb.RemoveNodeRequest{Name: "n2"}))
	}
	joinAndLeave(pod)
	external := byKubernetes("server:n2", "external", "")
	w.refused(errorOf(w.service.Enroll(w.caller("server:n2"), external)), block.ErrPermission, "--undo")
	joinAndLeave(pod)
	testkit.Must(w.service.RevokeCredential(w.admin, &metapb.RevokeCredentialRequest{Identity: pod.Identity}))
	w.refused(w.enroll(pod), block.ErrPermission, "--undo")
	w.createToken()
	joinAndLeave(byToken("server:n2", "token"))
	w.refused(w.enroll(pod), block.ErrPermission, "--undo")
}
