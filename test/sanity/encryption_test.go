package sanity

import (
	"errors"
	"strings"
	"testing"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc/codes"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

var encrypted = with("encrypted", "true")

func TestEncryptedSizesExcludeTheHeader(t *testing.T) {
	t.Parallel()
	r := newSnapshotFixture(t)
	check := func(what, id string, reported, size int64) {
		t.Helper()
		v, err := r.api.GetVolume(t.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: id}})
		if stored := v.GetVolume().GetSize(); reported != size || stored != size+16*mib {
			t.Errorf("%s: %d bytes are reported and %d stored for %d: %v", what, reported, stored, size, err)
		}
	}
	v := r.create(wish("v", gib, encrypted, within(gib)))
	id := v.GetVolumeId()
	check("create", id, v.GetCapacityBytes(), gib)
	if v.GetVolumeContext()["encrypted"] != "true" {
		t.Errorf("the volume context is %v", v.GetVolumeContext())
	}
	for range 2 {
		grown, err := r.controller.ControllerExpandVolume(t.Context(), &csispec.ControllerExpandVolumeRequest{
			VolumeId: id, CapacityRange: &csispec.CapacityRange{RequiredBytes: gib + mib},
		})
		want(t, "expand", err, codes.OK)
		check("expand", id, grown.GetCapacityBytes(), gib+mib)
	}
	check("repeated create", id, r.create(wish("v", gib, encrypted)).GetCapacityBytes(), gib+mib)
	check("list", id, r.listed()[id].GetVolume().GetCapacityBytes(), gib+mib)
	s := r.snapshot("s", id)
	check("snapshot", s.GetSnapshotId(), s.GetSizeBytes(), gib+mib)
	v = r.create(wish("restored", s.GetSizeBytes(), encrypted, ofSnapshot(s.GetSnapshotId())))
	check("restore", v.GetVolumeId(), v.GetCapacityBytes(), gib+mib)

	room, err := r.controller.GetCapacity(t.Context(), &csispec.GetCapacityRequest{Parameters: map[string]string{"encrypted": "true"}})
	want(t, "capacity", err, codes.OK)
	r.create(wish("largest", room.GetMaximumVolumeSize().GetValue(), encrypted))
}

func TestKMSKeyReachesTheNode(t *testing.T) {
	t.Parallel()
	r := newSnapshotFixture(t)
	source := r.create(wish("v", gib, with("kmsKeyId", "Volumes")))
	snapshot := r.snapshot("s", source.GetVolumeId()).GetSnapshotId()
	for key, v := range map[string]*csispec.Volume{
		"Volumes": r.create(wish("v", gib, with("kmsKeyId", "Volumes"))), // a repeated call
		"other":   r.create(wish("restored", gib, with("kmsKeyId", "other"), ofSnapshot(snapshot))),
	} {
		if c := v.GetVolumeContext(); c["kmsKeyId"] != key || c["encrypted"] != "true" {
			t.Errorf("the volume context for %s is %v", key, c)
		}
		published, err := r.controller.ControllerPublishVolume(t.Context(), &csispec.ControllerPublishVolumeRequest{
			VolumeId: v.GetVolumeId(), NodeId: "n1", VolumeCapability: raw(rwo), VolumeContext: v.GetVolumeContext(),
		})
		want(t, "publish", err, codes.OK)
		// An earlier node plugin would format the volume with a passphrase, so it must refuse the id.
		if id := published.GetPublishContext()["attachment"]; !strings.HasPrefix(id, "kms:") {
			t.Errorf("the attachment is %q", id)
		}
	}
}

func TestEncryptionRefusals(t *testing.T) {
	t.Parallel()
	r := newSnapshotFixture(t)
	secret, plain := r.create(wish("secret", gib, encrypted)).GetVolumeId(), r.create(wish("plain", gib, with("encrypted", "false"))).GetVolumeId()
	r.create(wish("clone", gib, encrypted, ofVolume(secret)))
	for _, c := range []struct {
		in   *csispec.CreateVolumeRequest
		code codes.Code
		text string
	}{
		{wish("kms", gib, encrypted, with("kmsKeyId", "alias/key")), codes.InvalidArgument, "transit key"},
		{wish("misspelt", gib, with("encrypted", "perhaps")), codes.InvalidArgument, "false or true"},
		{wish("huge", 64*tib, encrypted), codes.OutOfRange, "header"},
		{wish("decrypted", gib, ofVolume(secret)), codes.InvalidArgument, `encrypted: "true"`},
		{wish("encrypted later", gib, encrypted, ofVolume(plain)), codes.InvalidArgument, `encrypted: "false"`},
		{wish("plain", gib, encrypted), codes.AlreadyExists, "encrypted false"},
		{wish("clone", gib+16*mib, ofVolume(secret)), codes.AlreadyExists, "encrypted true"},
	} {
		_, err := r.tryCreate(t.Context(), c.in)
		want(t, c.in.GetName(), err, c.code, c.text)
	}

	// The requests of a release that does not know encryption.
	ref := &metapb.VolumeRef{Id: secret}
	r.mustPublish(secret, "n1")
	_, attach := r.api.Attach(t.Context(), &metapb.AttachRequest{Volume: ref, Node: "n1"})
	_, token := r.api.GetAttachment(t.Context(), &metapb.GetAttachmentRequest{Volume: ref, Node: "n1"})
	if !errors.Is(attach, block.ErrPrecondition) || !errors.Is(token, block.ErrPrecondition) {
		t.Errorf("an older client got %v and %v", attach, token)
	}
}
