package sanity

import (
	"fmt"
	"os/exec"
	"strings"
	"testing"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func (r *fixture) stored(id string) *metapb.Volume {
	r.t.Helper()
	v, err := r.api.GetVolume(r.t.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: id}})
	testkit.Check(r.t, err)
	return v.GetVolume()
}

func TestModifyVolume(t *testing.T) {
	t.Parallel()
	r := newSnapshotFixture(t)
	disks, err := r.api.ListDisks(t.Context(), &metapb.ListDisksRequest{})
	want(t, "list disks", err, codes.OK)
	_, err = r.api.SetDisk(t.Context(), &metapb.SetDiskRequest{Disk: disks.GetDisks()[0].GetId(), Type: "fast"})
	want(t, "set a disk's type", err, codes.OK)

	id := r.create(wish("v", gib, with("iops", "3000"), with("throughput", "125"))).GetVolumeId()
	expected := proto.CloneOf(r.stored(id).GetPolicy())
	for _, step := range []struct {
		parameters map[string]string
		code       codes.Code
		change     func(*metapb.Policy)
	}{
		{map[string]string{"IOPS": "500", "type": "fast"}, codes.OK, func(p *metapb.Policy) { p.Iops, p.DiskType = proto.Uint64(500), "fast" }},
		{map[string]string{"iops": "600", "blockSize": "512"}, codes.InvalidArgument, nil},
		{map[string]string{"iops": "600", "type": "tape"}, codes.InvalidArgument, nil},
		{map[string]string{"iops": "99"}, codes.InvalidArgument, nil},
		{nil, codes.InvalidArgument, nil},
		{map[string]string{"throughput": "unlimited", "type": "any"}, codes.OK, func(p *metapb.Policy) { p.Throughput, p.DiskType = nil, "" }},
	} {
		if step.change != nil {
			step.change(expected)
		}
		for range 2 {
			_, err := r.controller.ControllerModifyVolume(t.Context(), &csispec.ControllerModifyVolumeRequest{VolumeId: id, MutableParameters: step.parameters})
			want(t, fmt.Sprint(step.parameters), err, step.code)
			if got := r.stored(id).Wanted(); !proto.Equal(got, expected) {
				t.Errorf("after %v the policy is {%v}, want {%v}", step.parameters, got, expected)
			}
		}
	}

	if p := r.stored(r.create(wish("clone", gib, ofVolume(id))).GetVolumeId()).Wanted(); p.GetIops() != 0 {
		t.Errorf("a clone whose class has no limit got {%v}", p)
	}
}

func TestClaimIsShown(t *testing.T) {
	t.Parallel()
	r := newSnapshotFixture(t)
	namespace := with("csi.storage.k8s.io/pvc/namespace", "shop")
	id := r.create(wish("pvc-1", gib, namespace, with("csi.storage.k8s.io/pvc/name", "db"))).GetVolumeId()
	clone := r.create(wish("pvc-2", gib, ofVolume(id), namespace, with("csi.storage.k8s.io/pvc/name", "copy"))).GetVolumeId()
	if c := r.stored(r.snapshot("s", id).GetSnapshotId()).GetClaim(); c != nil {
		t.Errorf("the snapshot has the claim {%v}", c)
	}
	_, err := r.tryCreate(t.Context(), wish("pvc-3", gib, namespace, with("csi.storage.k8s.io/pvc/name", strings.Repeat("n", 254))))
	want(t, "a name that Kubernetes does not allow", err, codes.InvalidArgument, "claim's name")

	server := fmt.Sprintf("--server=127.0.0.1:%d", r.server.Ports.Metadata)
	for command, text := range map[string]string{
		"volume list": " shop/copy ", "volume show pvc-1": " shop/db\n", "volume show pvc-1 -o json": `"namespace": "shop"`,
	} {
		out, err := exec.CommandContext(t.Context(), r.server.Binary, append(strings.Fields(command), server)...).CombinedOutput()
		if err != nil || !strings.Contains(string(out), text) {
			t.Errorf("gabion %s does not print %q: %v\n%s", command, text, err, out)
		}
	}
	_, metrics, err := r.server.Get(t.Context(), "/metrics")
	for claim, volume := range map[string]string{"db": id, "copy": clone} {
		series := fmt.Sprintf("gabion_volume_claim_info{claim=%q,claim_namespace=\"shop\",volume_id=%q} 1\n", claim, volume)
		if err != nil || !strings.Contains(metrics, series) {
			t.Errorf("the metrics lack %s: %v", series, err)
		}
	}
}
