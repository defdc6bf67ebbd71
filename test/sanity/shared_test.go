package sanity

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc/codes"

	"github.com/gabion-storage/gabion/csi/plugin/adapt"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	rwx       = csispec.VolumeCapability_AccessMode_MULTI_NODE_MULTI_WRITER
	oneWriter = csispec.VolumeCapability_AccessMode_MULTI_NODE_SINGLE_WRITER
)

func (r *fixture) mustShare(id, node string) map[string]string {
	r.t.Helper()
	published, err := r.publish(r.t.Context(), id, node, raw(rwx), false)
	if err != nil {
		r.t.Fatalf("publish to %s: %v", node, err)
	}
	return published
}

func TestReadWriteManyBlock(t *testing.T) {
	t.Parallel()
	r := newFixture(t)
	id := r.create(wish("v", gib, as(raw(rwx)))).GetVolumeId()
	published := r.mustShare(id, "n1")
	r.mustShare(id, "n2")
	if nodes := r.listed()[id].GetStatus().GetPublishedNodeIds(); len(nodes) != 2 {
		t.Errorf("published to %v", nodes)
	}
	_, err := r.publish(t.Context(), id, "n3", raw(rwo), false)
	want(t, "an exclusive writer", err, codes.FailedPrecondition, "n1", "shared")
	_, err = r.publish(t.Context(), id, "n1", raw(rwo), false)
	want(t, "the same node, exclusive", err, codes.AlreadyExists, "shared")

	stage := &csispec.NodeStageVolumeRequest{VolumeId: id, StagingTargetPath: filepath.Join(r.dir, "staging"), PublishContext: published}
	testkit.Check(t, os.Mkdir(stage.StagingTargetPath, 0o750))
	stage.VolumeCapability = mounted("", rwo)
	_, err = r.node.NodeStageVolume(t.Context(), stage)
	want(t, "a mount beside another writer", err, codes.FailedPrecondition, "cannot be mounted")
	stage.PublishContext = nil
	_, err = r.node.NodeStageVolume(t.Context(), stage)
	want(t, "mkfs without a publish context", err, codes.FailedPrecondition, "must not be formatted", "shared")
	stage.VolumeCapability, stage.PublishContext = raw(rwx), published
	_, err = r.node.NodeStageVolume(t.Context(), stage)
	want(t, "stage", err, codes.OK)

	n1, n2 := r.connect(r.target(id, "n1")), r.connect(r.target(id, "n2"))
	data, got := bytes.Repeat([]byte{1}, 4096), make([]byte, 4096)
	if _, err := n2.WriteAt(data, 0); err != nil {
		t.Fatal(err)
	}
	want(t, "unpublish", r.unpublish(id, "n2"), codes.OK)
	if _, err := n2.WriteAt(got, 0); err == nil {
		t.Error("n2 writes after it was unpublished")
	}
	if _, err := n1.ReadAt(got, 0); err != nil || !bytes.Equal(got, data) {
		t.Errorf("n1 reads %x: %v", got[:4], err)
	}
}

func TestFileSystemsHaveOneWriter(t *testing.T) {
	t.Parallel()
	r := newFixture(t)
	id := r.create(wish("v", gib)).GetVolumeId()
	for _, c := range []*csispec.VolumeCapability{mounted("", rwx), mounted("xfs", oneWriter)} {
		_, err := r.tryCreate(t.Context(), wish("fs", gib, as(c)))
		want(t, "create", err, codes.InvalidArgument, "volumeMode: Block")
		_, err = r.publish(t.Context(), id, "n1", c, false)
		want(t, "publish", err, codes.InvalidArgument, "volumeMode: Block")
		_, err = r.node.NodeStageVolume(t.Context(), &csispec.NodeStageVolumeRequest{VolumeId: id, StagingTargetPath: r.dir, VolumeCapability: c})
		want(t, "stage", err, codes.InvalidArgument, "volumeMode: Block")
	}
}

func TestOneWriterBesideReaders(t *testing.T) {
	t.Parallel()
	r := newFixture(t)
	id := r.create(wish("v", gib, as(raw(oneWriter)))).GetVolumeId()
	_, err := r.publish(t.Context(), id, "n1", raw(oneWriter), true)
	want(t, "a reader", err, codes.OK)
	_, err = r.publish(t.Context(), id, "n2", raw(oneWriter), false)
	want(t, "the writer", err, codes.OK)
	_, err = r.publish(t.Context(), id, "n3", raw(oneWriter), false)
	want(t, "a second writer", err, codes.FailedPrecondition, "n2", "no second writer")
	if _, err := r.connect(r.target(id, "n1")).WriteAt(make([]byte, 4096), 0); err == nil {
		t.Error("the reader wrote")
	}
}

func TestOneNodeCreatesTheEncryptionHeader(t *testing.T) {
	t.Parallel()
	r := newFixture(t)
	id := r.create(wish("v", gib, encrypted, as(raw(rwx)))).GetVolumeId()
	r.mustShare(id, "n1")
	ref := &metapb.VolumeRef{Id: id}
	first, err := r.api.GetAttachment(t.Context(), &metapb.GetAttachmentRequest{Volume: ref, Node: "n1", KnowsEncryption: true})
	testkit.Check(t, err)
	accompanied := func() bool {
		volume, _ := block.ParseUUID(id)
		own, _ := block.ParseUUID(first.GetAttachment().GetId())
		other, err := adapt.Node{API: r.api, Name: "n1"}.HasOtherAttachment(t.Context(), block.VolumeID{UUID: volume}, block.AttachmentID{UUID: own})
		testkit.Check(t, err)
		return other
	}
	if accompanied() {
		t.Error("the only node may not rotate the passphrase")
	}
	for _, next := range []metapb.Volume_Format{metapb.Volume_STARTED, metapb.Volume_DONE} {
		_, err := r.publish(t.Context(), id, "n2", raw(rwx), false)
		want(t, "before "+next.String(), err, codes.FailedPrecondition, "n1", "encryption header")
		if _, err := r.api.SetFormat(t.Context(), &metapb.SetFormatRequest{Volume: ref, AttachmentId: first.GetAttachment().GetId(), Format: next}); err != nil {
			t.Fatal(err)
		}
	}
	r.mustShare(id, "n2")
	if !accompanied() {
		t.Error("a node may rotate the passphrase beside another")
	}
}
