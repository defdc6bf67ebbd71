package sanity

import (
	"testing"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

func TestGroupSnapshot(t *testing.T) {
	r := newSnapshotFixture(t)
	ctx, content := t.Context(), map[string]byte{}
	in := &csispec.CreateVolumeGroupSnapshotRequest{Name: "group"}
	for i, name := range []string{"blank", "db", "log"} {
		id := r.create(wish(name, 16<<20)).GetVolumeId()
		if content[id], in.SourceVolumeIds = byte(i), append(in.SourceVolumeIds, id); i > 0 {
			r.write(id, 0, byte(i))
		}
	}
	want := func(code codes.Code, what string, err error) {
		t.Helper()
		if status.Code(err) != code {
			t.Errorf("%s: got %v, want %s", what, err, code)
		}
	}
	create := func(in *csispec.CreateVolumeGroupSnapshotRequest) (*csispec.VolumeGroupSnapshot, error) {
		answer, err := r.groups.CreateVolumeGroupSnapshot(ctx, in)
		return answer.GetGroupSnapshot(), err
	}
	_, err := create(&csispec.CreateVolumeGroupSnapshotRequest{Name: "group", SourceVolumeIds: append([]string{"00000000-0000-4000-8000-000000000001"}, in.SourceVolumeIds...)})
	want(codes.NotFound, "an unknown source", err)
	_, err = create(&csispec.CreateVolumeGroupSnapshotRequest{Name: "group", SourceVolumeIds: in.SourceVolumeIds, Parameters: map[string]string{"backupTarget": "x"}})
	want(codes.InvalidArgument, "a backup", err)
	if left := r.snapshots(); len(left) > 0 {
		t.Fatalf("the refusals left %v", left)
	}

	group, err := create(in)
	r.check(err)
	_, err = create(&csispec.CreateVolumeGroupSnapshotRequest{Name: "group", SourceVolumeIds: in.SourceVolumeIds[1:]})
	want(codes.AlreadyExists, "other sources", err)
	r.check(r.delete(in.SourceVolumeIds[1]))
	if again, err := create(in); err != nil || !again.GetReadyToUse() || again.GetGroupSnapshotId() != group.GetGroupSnapshotId() || len(again.GetSnapshots()) != 3 {
		t.Fatalf("repeated after a source was deleted: %v, %v", again, err)
	}
	var members []string
	for _, s := range group.GetSnapshots() {
		members = append(members, s.GetSnapshotId())
		if s.GetGroupSnapshotId() != group.GetGroupSnapshotId() || !s.GetCreationTime().AsTime().Equal(group.GetCreationTime().AsTime()) {
			t.Errorf("%v is not part of %v", s, group)
		}
		r.reads("a restored member", r.create(wish("from-"+s.GetSnapshotId(), 16<<20, ofSnapshot(s.GetSnapshotId()))).GetVolumeId(), 0, content[s.GetSourceVolumeId()])
	}

	get := &csispec.GetVolumeGroupSnapshotRequest{GroupSnapshotId: group.GetGroupSnapshotId(), SnapshotIds: members}
	_, err = r.groups.GetVolumeGroupSnapshot(ctx, get)
	want(codes.OK, "get", err)
	_, err = r.groups.DeleteVolumeGroupSnapshot(ctx, &csispec.DeleteVolumeGroupSnapshotRequest{GroupSnapshotId: get.GroupSnapshotId, SnapshotIds: members[1:]})
	want(codes.InvalidArgument, "deleting with other members", err)
	single, err := r.controller.CreateSnapshot(ctx, &csispec.CreateSnapshotRequest{Name: "former-member", SourceVolumeId: in.SourceVolumeIds[2]})
	r.check(err)
	_, err = r.groups.DeleteVolumeGroupSnapshot(ctx, &csispec.DeleteVolumeGroupSnapshotRequest{
		GroupSnapshotId: "dissolved", SnapshotIds: []string{members[0], in.SourceVolumeIds[2], single.GetSnapshot().GetSnapshotId()},
	})
	if want(codes.OK, "deleting a dissolved group", err); len(r.snapshots()) != len(members) {
		t.Errorf("deleting a dissolved group left %v, want only %v", r.snapshots(), members)
	}
	for range 2 {
		_, err = r.groups.DeleteVolumeGroupSnapshot(ctx, &csispec.DeleteVolumeGroupSnapshotRequest{GroupSnapshotId: get.GroupSnapshotId, SnapshotIds: members})
		want(codes.OK, "delete", err)
	}
	_, err = r.groups.GetVolumeGroupSnapshot(ctx, get)
	want(codes.NotFound, "get after delete", err)
	if left := r.snapshots(); len(left) > 0 {
		t.Errorf("the deletion left %v", left)
	}
}

func TestGroupMemberStandsAlone(t *testing.T) {
	r, ctx := newSnapshotFixture(t), t.Context()
	in := &csispec.CreateVolumeGroupSnapshotRequest{Name: "group"}
	for _, name := range []string{"db", "log"} {
		in.SourceVolumeIds = append(in.SourceVolumeIds, r.create(wish(name, 16<<20)).GetVolumeId())
	}
	made, err := r.groups.CreateVolumeGroupSnapshot(ctx, in)
	r.check(err)
	listed, err := r.controller.ListSnapshots(ctx, &csispec.ListSnapshotsRequest{})
	r.check(err)
	get := &csispec.GetVolumeGroupSnapshotRequest{GroupSnapshotId: made.GetGroupSnapshot().GetGroupSnapshotId()}
	for _, e := range listed.GetEntries() {
		if get.SnapshotIds = append(get.SnapshotIds, e.GetSnapshot().GetSnapshotId()); e.GetSnapshot().GetGroupSnapshotId() != "" {
			t.Errorf("the listing names a group: %v", e)
		}
	}
	for range 2 {
		r.check(r.deleteSnapshot(get.SnapshotIds[0]))
	}
	if _, err := r.groups.GetVolumeGroupSnapshot(ctx, get); status.Code(err) != codes.NotFound || len(r.snapshots()) != 1 {
		t.Errorf("after the deletion of a member, %v remain, and the group answers %v", r.snapshots(), err)
	}
	_, err = r.groups.DeleteVolumeGroupSnapshot(ctx, &csispec.DeleteVolumeGroupSnapshotRequest{GroupSnapshotId: get.GroupSnapshotId, SnapshotIds: get.SnapshotIds})
	if left := r.snapshots(); err != nil || len(left) > 0 {
		t.Errorf("the deletion of the dissolved group left %v: %v", left, err)
	}
}
