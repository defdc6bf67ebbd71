package bindings

import (
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	ownedByClaim = `{"metadata": {"ownerReferences": [{"apiVersion": "v1", "kind": "PersistentVolumeClaim"}]}}`
	ownedByPod   = `{"metadata": {"ownerReferences": [{"apiVersion": "v1", "kind": "Pod"}]}}`
)

// imported returns the claim of one of CDI's DataVolumes.
func imported(uid string) string {
	return fmt.Sprintf(`{"metadata": {"ownerReferences": [{"apiVersion": "cdi.kubevirt.io/v1beta1", "kind": "DataVolume", "name": "vm", "uid": %q}]},
		"spec": {"dataSourceRef": {"apiGroup": "cdi.kubevirt.io", "kind": "VolumeImportSource", "name": "volume-import-source-%[1]s"}}}`, uid)
}

func (w *world) expect(id, claim string, temporary bool) {
	w.t.Helper()
	if v := w.volume(id); v.Claim.GetName() != claim || v.ClaimState.GetTemporary() != temporary {
		w.t.Fatalf("the volume has the claim %v (%v), want %s, temporary: %t", v.Claim, v.ClaimState, claim, temporary)
	}
}

// populate fills the claim disk as a populator does.
func (w *world) populate() (id string) {
	disk := w.claim("disk", imported("first"))
	id = w.provision(w.claim("prime", ownedByClaim))
	w.pass(time.Second)
	w.expect(id, "prime", true)
	w.bind(id, disk)
	w.pass(time.Second)
	w.expect(id, "disk", false)
	return id
}

func TestKindsOfClaims(t *testing.T) {
	for manifest, want := range map[string]binding{
		`{}`:         {},
		ownedByPod:   {temporary: true},
		ownedByClaim: {temporary: true},
		`{"metadata": {"ownerReferences": [{"apiVersion": "velero.io/v2alpha1", "kind": "DataUpload"}]}}`:                     {temporary: true},
		`{"metadata": {"labels": {"volsync.backube/cleanup": "uid"}}}`:                                                        {temporary: true},
		`{"metadata": {"name": "tmp-source-pvc-1", "labels": {"cdi.kubevirt.io/OwnedByUID": "1"}}}`:                           {temporary: true},
		`{"metadata": {"name": "disk", "labels": {"cdi.kubevirt.io/OwnedByUID": "1"}}}`:                                       {},
		`{"metadata": {"name": "tmp-files"}}`:                                                                                 {},
		`{"metadata": {"annotations": {"gabion.dev/temporary": "True"}}}`:                                                     {temporary: true},
		`{"metadata": {"annotations": {"gabion.dev/temporary": "false"}, "labels": {"volsync.backube/cleanup": "uid"}}}`:      {},
		`{"metadata": {"ownerReferences": [{"apiVersion": "apps/v1", "kind": "StatefulSet"}]}}`:                               {},
		`{"metadata": {"ownerReferences": [{"apiVersion": "cdi.kubevirt.io/v1beta1", "kind": "DataVolume"}]}}`:                {},
		`{"spec": {"dataSourceRef": {"kind": "PersistentVolumeClaim", "name": "a"}}}`:                                         {},
		`{"spec": {"dataSourceRef": {"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "a"}}}`:         {},
		`{"metadata": {"namespace": "vm"}, "spec": {"dataSourceRef": {"apiGroup": "x.io", "kind": "Image", "name": "disk"}}}`: {populator: "Image.x.io/vm/disk"},
	} {
		var c kube.PersistentVolumeClaim
		testkit.Check(t, json.Unmarshal([]byte(manifest), &c))
		if got := bindingOf(c); got.temporary != want.temporary || got.populator != want.populator {
			t.Errorf("%s: %+v", manifest, got)
		}
	}
}

// A StatefulSet makes the pod the owner just before both are deleted.
func TestLastStateOfADeletedClaimCounts(t *testing.T) {
	inWorld(t, 2, func(w *world) {
		c := w.claim("data-1", "")
		id := w.provision(c)
		w.pass(time.Second)
		c.Metadata.Owners = []kube.Reference{{APIVersion: "v1", Kind: "Pod"}}
		w.bind(id, c)
		w.delete("data-1", id)
		w.pass(time.Second)
		w.expect(id, "data-1", true)
	})
}

func TestOutdatedBindingEndsNoWait(t *testing.T) {
	inWorld(t, 1, func(w *world) {
		w.failing["GetVolume"] = block.ErrUnavailable
		id := w.provision(w.claim("orders", ""))
		w.pass(time.Second)
		w.delete("orders", id)
		w.undelete(id)
		clear(w.failing)
		if w.pass(time.Hour); w.volume(id).Binding != metapb.Volume_AWAITS_CLAIM {
			t.Errorf("the volume is %v", w.volume(id))
		}
	})
}

func TestRecordsAreRepaired(t *testing.T) {
	inWorld(t, 1, func(w *world) {
		w.failing["RecordClaim"] = block.ErrUnavailable
		id := w.provision(w.claim("prime", ""))
		w.bind(id, w.claim("disk", ""))
		w.pass(time.Hour)
		clear(w.failing)
		w.pass(2 * retryDelay)
		w.expect(id, "disk", false)

		w.must(undo(&metapb.UndoCommand{Kind: &metapb.UndoCommand_Assign{Assign: &metapb.AssignVolumeRequest{VolumeId: id, Force: true}}}))
		w.pass(11 * time.Minute)
		w.expect(id, "disk", false)
	})
}

// The API server ends a watch after ten minutes. The next watch would not show a deleted claim.
func TestNoGapBetweenWatches(t *testing.T) {
	inWorld(t, 1, func(w *world) {
		w.pass(10*time.Minute + time.Second)
		id := w.provision(w.claim("disk", ""))
		w.pass(time.Second)
		if w.calls["RecordClaim"] != 1 {
			t.Errorf("the volume is %v", w.volume(id))
		}
	})
}

func TestSharedVolumeKeepsItsFirstClaim(t *testing.T) {
	inWorld(t, 2, func(w *world) {
		id := w.provision(w.claim("models", ""))
		reader, static := w.claim("reader", ""), w.volumes.objects[id]
		static.Metadata.Name, static.Spec.ClaimRef, reader.Spec.VolumeName = "static", reader.Reference(), "static"
		w.volumes.put("static", static)
		w.claims.put("reader", reader)
		w.pass(time.Hour)
		if w.expect(id, "models", false); w.volume(id).Version != 1 {
			t.Errorf("the volume changed: %v", w.volume(id))
		}
		delete(w.claims.objects, "models")
		w.pass(11 * time.Minute)
		w.expect(id, "reader", false)
	})
}

func TestIdleCostIsOneListing(t *testing.T) {
	for _, volumes := range []int{200, 2000} {
		inWorld(t, 1, func(w *world) {
			for i := range volumes {
				w.provision(w.claim(fmt.Sprint("c", i), ""))
			}
			w.pass(time.Minute)
			if got := w.calls["RecordClaim"]; got != volumes {
				t.Errorf("%d volumes took %d commands", volumes, got)
			}
			clear(w.calls)
			if w.pass(10 * time.Minute); fmt.Sprint(w.calls) != "map[ListVolumes:1]" {
				t.Errorf("ten idle minutes with %d volumes: %v", volumes, w.calls)
			}
		})
	}
}

func TestPopulatedClaimGetsItsUndeletedVolume(t *testing.T) {
	for _, interrupted := range []string{"nothing", "RebindVolume", "SetVolumeName", "CreateVolume"} {
		inWorld(t, 2, func(w *world) {
			id := w.populate()
			w.delete("disk", id)
			w.undelete(id)
			w.failing[interrupted] = block.ErrUnavailable
			name := volumeName(w.claim("disk", imported("second")))
			w.pass(time.Second)
			if _, exists := w.volumes.objects[name]; exists && w.claims.objects["disk"].Spec.VolumeName != name {
				t.Fatal("the PersistentVolume exists, and the populator can still take its claim")
			}
			clear(w.failing)
			w.pass(2 * retryDelay)
			if v := w.volumes.objects[name]; v.Spec.CSI.VolumeHandle != id || w.claims.objects["disk"].Spec.VolumeName != name || w.events != nil {
				t.Errorf("after a failure of %s, the claim has %+v, and the events %q", interrupted, v, w.events)
			}
			if marks := w.claims.objects["disk"].Metadata.Annotations; marks["cdi.kubevirt.io/storage.populatedFor"] != "vm" {
				t.Errorf("CDI would wait for its populator, because the claim has the annotations %v", marks)
			}
		})
	}
}

func TestAnotherSourceIsLeftToItsPopulator(t *testing.T) {
	inWorld(t, 1, func(w *world) {
		id := w.populate()
		w.delete("disk", id)
		w.undelete(id)
		w.claim("disk", strings.Replace(imported("second"), "VolumeImportSource", "VolumeCloneSource", 1))
		w.pass(time.Minute)
		if w.claims.objects["disk"].Spec.VolumeName != "" || w.volume(id).Binding != metapb.Volume_AWAITS_CLAIM ||
			len(w.events) != 1 || !strings.Contains(w.events[0], "did not come from the claim's data source") {
			t.Errorf("the claim is %+v, with the events %q", w.claims.objects["disk"], w.events)
		}
	})
}

func TestSecretsOfAClass(t *testing.T) {
	var claim kube.PersistentVolumeClaim
	testkit.Check(t, json.Unmarshal([]byte(`{"metadata": {"namespace": "shop", "name": "orders", "uid": "1", "annotations": {"key": "mine"}}}`), &claim))
	for _, c := range []struct{ prefix, namespace, name, want string }{
		{"node-stage-", "${pvc.namespace}", "${pvc.name}-${pv.name}", "&{shop orders-pvc-1}"},
		{"node-stage-", "keys", "${pvc.annotations['key']}", "&{keys mine}"},
		{"", "keys", "default", "&{keys default}"},
		{"node-expand-", "keys", "other", "<nil>"},
		{"node-stage-", "${pvc.annotations['key']}", "a", "refused"},
		{"node-stage-", "${pvc.name}", "a", "refused"},
		{"node-stage-", "", "a", "refused"},
	} {
		key := sidecarPrefix + c.prefix + "secret-name"
		v, err := order{claim: claim, class: kube.Class{Parameters: map[string]string{key: c.name, key + "space": c.namespace}}}.persistentVolume()
		got := fmt.Sprint(v.Spec.CSI.StageSecret)
		if errors.Is(err, block.ErrInvalid) {
			got = "refused"
		}
		if got != c.want {
			t.Errorf("%+v: got %s, %v", c, got, err)
		}
	}
}

func FuzzParseQuantity(f *testing.F) {
	for s, want := range map[string]int64{"1Gi": 1 << 30, "1500M": 15e8, "1288490188800m": 1288490189, "12e9": 12e9, "4096": 4096, "5k": 5000} {
		if got, err := parseQuantity(s); got != want || err != nil {
			f.Errorf("%s: %d, %v; want %d", s, got, err, want)
		}
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, s string) {
		if n, err := parseQuantity(s); err == nil && n < 0 {
			t.Errorf("%q is %d", s, n)
		}
	})
}
