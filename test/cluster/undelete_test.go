package cluster_test

import "testing"

// GitOps creates a deleted claim again, empty, before the operator undeletes its volume.
func TestClaimsGetTheirUndeletedVolumes(t *testing.T) {
	s := retainingServer(t)
	p := newProvisioner(t, s)
	provision, remove := p.provision, p.remove
	orders, users := provision("pvc-1", "shop", "orders", 64*mib), provision("pvc-2", "shop", "users", 32*mib)
	cli(t, s, "volume", "set", "shop/orders", "--iops", "700")
	remove(orders, orders, users, provision("pvc-3", "blog", "orders", 32*mib))
	remove(provision("pvc-4", "shop", "orders", 32*mib))
	mentions(t, cli(t, s, "events", "--volume", "shop/users"), "VolumeSoftDeleted", "pvc-2")
	mentions(t, cliRefuses(t, s, 1, "events", "--volume", "shop/orders"), "2 deleted volumes")
	empty := provision("pvc-5", "shop", "orders", 32*mib)

	mentions(t, cliRefuses(t, s, 1, "volume", "undelete", "--namespace", "shop"), orders.VolumeId, "The other claims are done")
	mentions(t, cli(t, s, "volume", "show", "shop/users"), "not created yet")
	mentions(t, cli(t, s, "volume", "undelete", orders.VolumeId), "pvc-5 has its claim too")
	mentions(t, cli(t, s, "volume", "deleted"), "pvc-3", "pvc-4")
	mentions(t, cli(t, s, "status", "-o", "json"), "AwaitsClaim")
	remove(empty)
	if other := provision("pvc-6", "blog", "orders", 32*mib); other.VolumeId == orders.VolumeId {
		t.Error("a claim of another namespace got the volume")
	}
	for range 2 { // one manifest asks for less than the volume has, and the other for more
		a, b := provision("pvc-7", "shop", "orders", 32*mib), provision("pvc-8", "shop", "users", 48*mib)
		if a.VolumeId != orders.VolumeId || a.CapacityBytes != 64*mib || b.VolumeId != users.VolumeId || b.CapacityBytes != 48*mib {
			t.Errorf("the claims got %v and %v, and had %v and %v", a, b, orders, users)
		}
	}
	mentions(t, cli(t, s, "volume", "show", "shop/orders"), "pvc-7", "700")
}

// external-provisioner may repeat DeleteVolume, even after the PersistentVolume is gone.
func TestRepeatedDeletionSparesAnUndeletedVolume(t *testing.T) {
	t.Parallel()
	s := retainingServer(t)
	p := newProvisioner(t, s)
	original := p.provision("pvc-1", "shop", "orders", 4*mib)
	p.remove(original)
	cli(t, s, "volume", "undelete", "shop/orders")
	p.remove(original)
	again := p.provision("pvc-2", "shop", "orders", 4*mib)
	if again.VolumeId != original.VolumeId {
		t.Fatalf("the claim got the new volume %s instead of %s", again.VolumeId, original.VolumeId)
	}
	p.remove(again)
	mentions(t, cli(t, s, "volume", "deleted"), "pvc-2")
}
