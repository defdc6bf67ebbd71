package cluster_test

import (
	"errors"
	"path/filepath"
	"testing"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/controller"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	nbd "github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
)

// provisioner makes the calls of external-provisioner for raw claims.
type provisioner struct {
	t   *testing.T
	api *client.Client
	csi *controller.Controller
}

func newProvisioner(t *testing.T, s *cluster.Server) provisioner {
	api := testkit.Must(client.Dial([]string{s.MetadataAddress()}))
	t.Cleanup(func() { _ = api.Close() })
	return provisioner{t, api, controller.New(api)}
}

func claimRequest(name, namespace, claim string, size int64) *csispec.CreateVolumeRequest {
	return &csispec.CreateVolumeRequest{
		Name: name, CapacityRange: &csispec.CapacityRange{RequiredBytes: size},
		Parameters: map[string]string{"csi.storage.k8s.io/pvc/namespace": namespace, "csi.storage.k8s.io/pvc/name": claim},
		VolumeCapabilities: []*csispec.VolumeCapability{{
			AccessType: &csispec.VolumeCapability_Block{Block: &csispec.VolumeCapability_BlockVolume{}},
			AccessMode: &csispec.VolumeCapability_AccessMode{Mode: csispec.VolumeCapability_AccessMode_SINGLE_NODE_WRITER}}},
	}
}

func (p provisioner) create(in *csispec.CreateVolumeRequest) *csispec.Volume {
	p.t.Helper()
	out, err := p.csi.CreateVolume(p.t.Context(), in)
	testkit.Check(p.t, err)
	return out.Volume
}

func (p provisioner) provision(name, namespace, claim string, size int64) *csispec.Volume {
	p.t.Helper()
	return p.create(claimRequest(name, namespace, claim, size))
}

func (p provisioner) remove(volumes ...*csispec.Volume) {
	p.t.Helper()
	for _, v := range volumes {
		_, err := p.csi.DeleteVolume(p.t.Context(), &csispec.DeleteVolumeRequest{VolumeId: v.VolumeId})
		testkit.Check(p.t, err)
	}
}

// ephemeral provisions a claim of the namespace shop that a pod owns.
func (p provisioner) ephemeral(name, claim string) *csispec.Volume {
	p.t.Helper()
	v := p.provision(name, "shop", claim, 4*mib)
	_, err := p.api.RecordClaim(p.t.Context(), &metapb.RecordClaimRequest{
		VolumeId: v.VolumeId, Version: 1, Claim: &metapb.Claim{Namespace: "shop", Name: claim}, Uid: name, Temporary: true,
	})
	testkit.Check(p.t, err)
	return v
}

func TestImportedVolumeIsGivenToAClaim(t *testing.T) {
	t.Parallel()
	s, content := retainingServer(t), noise(1, 0, 4*mib)
	p := newProvisioner(t, s)
	cli(t, s, "volume", "create", "shop/users", "--size", "4MiB") // before that was a claim
	users, old := p.provision("pvc-0", "shop", "users", 4*mib), p.provision("pvc-1", "shop", "orders", 4*mib)
	mentions(t, cliRefuses(t, s, 1, "volume", "delete", "shop/users"), "2 volumes have the claim or the name", users.VolumeId)
	for _, command := range [][]string{
		{"volume", "create", "shop/orders", "--size", "4MiB"}, {"volume", "create", "shop/orders", "--from", "pvc-0"},
		{"volume", "import", "shop/orders", imageFile(t, content)}, {"snapshot", "create", "pvc-0", "shop/orders"},
	} {
		mentions(t, cliRefuses(t, s, 1, command...), "is a claim", "gabion volume assign")
	}

	cli(t, s, "volume", "create", "deleted", "--size", "4MiB")
	cli(t, s, "volume", "delete", "deleted")
	mentions(t, cliRefuses(t, s, 1, "volume", "undelete", "deleted", "--name", "shop/orders"), "is a claim")

	cli(t, s, "volume", "import", "imported", imageFile(t, content))
	cli(t, s, "volume", "create", "mistake", "--size", "4MiB")
	cli(t, s, "volume", "assign", "mistake", "shop/orders")
	asAdvised(t, s, cliRefuses(t, s, 1, "volume", "assign", "imported", "shop/orders"), "volume assign")
	cli(t, s, "volume", "assign", "mistake", "shop/other")
	asAdvised(t, s, outputWith(t, s, "undeleted or assigned", "status"), "volume assign")
	mentions(t, cliRefuses(t, s, 1, "volume", "assign", "pvc-0", "shop/orders"), "--force")
	mentions(t, cli(t, s, "volume", "assign", "imported", "shop/orders"), "pvc-1 has its claim too")

	p.provision("pvc-2", "shop", "orders", 4*mib) // the first claim was deleted, and its volume retained
	sameBytes(t, "the claim", bytesOf(t, s, "shop/orders"), content)
	mentions(t, cli(t, s, "volume", "show", old.VolumeId), "former claim")
	awaitHealth(t, s)
}

// Velero restores a claim from a snapshot after an operator has undeleted its volume.
func TestExplicitSourceIsObeyedOrRefused(t *testing.T) {
	t.Parallel()
	s := retainingServer(t)
	p := newProvisioner(t, s)
	original := p.provision("pvc-1", "shop", "orders", 4*mib)
	cli(t, s, "snapshot", "create", "shop/orders", "backup")
	fromSnapshot := func(name string) *csispec.CreateVolumeRequest {
		in := claimRequest(name, "shop", "orders", 4*mib)
		in.Parameters["restoreBackup"], in.Parameters["restoreTarget"] = "latest", "default" // left behind by a disaster
		in.VolumeContentSource = &csispec.VolumeContentSource{Type: &csispec.VolumeContentSource_Snapshot{
			Snapshot: &csispec.VolumeContentSource_SnapshotSource{SnapshotId: show(t, s, "backup").ID},
		}}
		return in
	}
	p.remove(original)
	cli(t, s, "volume", "undelete", "shop/orders")
	_, err := p.csi.CreateVolume(t.Context(), fromSnapshot("pvc-2"))
	if !errors.Is(err, block.ErrPrecondition) {
		t.Fatalf("a claim with another source than the waiting volume's: %v", err)
	}
	asAdvised(t, s, err.Error(), "volume assign")
	clone := p.create(fromSnapshot("pvc-2"))
	mentions(t, cli(t, s, "volume", "show", "shop/orders"), "clone of", clone.VolumeId)

	p.remove(clone)
	cli(t, s, "volume", "undelete", "shop/orders")
	if again := p.create(fromSnapshot("pvc-3")); again.VolumeId != clone.VolumeId {
		t.Errorf("the same manifest got volume %s, not %s", again.VolumeId, clone.VolumeId)
	}
}

func TestTemporaryClaimsStayOutOfAnUndelete(t *testing.T) {
	t.Parallel()
	s := retainingServer(t)
	p := newProvisioner(t, s)
	for _, name := range []string{"pvc-1", "pvc-2"} {
		p.remove(p.ephemeral(name, "db-0-tmp"))
	}
	scaledDown := p.ephemeral("pvc-3", "data-1")
	p.remove(scaledDown, p.ephemeral("pvc-4", "data-0"))
	data := p.provision("pvc-5", "shop", "data-0", 4*mib)
	p.remove(data)

	mentions(t, cli(t, s, "volume", "undelete", "--namespace", "shop"), "pvc-5")
	mentions(t, cli(t, s, "volume", "deleted", "--namespace", "shop"), "pvc-1", "pvc-2", "pvc-3", "pvc-4", "(temporary)")
	cli(t, s, "volume", "undelete", "shop/data-1")
	if p.provision("pvc-6", "shop", "data-0", 4*mib).VolumeId != data.VolumeId || p.provision("pvc-7", "shop", "data-1", 4*mib).VolumeId == scaledDown.VolumeId {
		t.Error("a lasting claim lacks its volume, or a temporary one was revived")
	}
}

// The metadata backup lists a volume as deleted that has since returned to its claim, and been written.
func TestRecoveryKeepsAnUndelete(t *testing.T) {
	t.Parallel()
	s, content := retainingServer(t), noise(1, 0, 4*mib)
	p, backup := newProvisioner(t, s), filepath.Join(tempDir(t), "metadata")
	cli(t, s, "volume", "import", "db", imageFile(t, content))
	cli(t, s, "volume", "delete", "db")
	saveMetadata(t, s, backup)
	cli(t, s, "volume", "undelete", "db")
	cli(t, s, "volume", "assign", "db", "shop/orders")
	p.provision("pvc-1", "shop", "orders", 4*mib)
	useVolume(t, s, "pvc-1", func(c *nbd.Client) { testkit.Check(t, c.WriteDurable(content, 0)) })

	wipeData(t, s)
	recoverMetadata(t, s, "--from", backup, "--node", s.Node)
	outputWith(t, s, "pvc-1", "volume", "list")
	sameBytes(t, "the claim", bytesOf(t, s, "shop/orders"), content)
}
