package sanity

import (
	"encoding/json"
	"strings"
	"testing"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc/codes"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/view"
)

// ofOrders returns a request for the claim shop/orders.
func ofOrders(name string, changes ...func(*csispec.CreateVolumeRequest)) *csispec.CreateVolumeRequest {
	return wish(name, 8*mib, append(changes, with("csi.storage.k8s.io/pvc/namespace", "shop"), with("csi.storage.k8s.io/pvc/name", "orders"))...)
}

func restoredOrders(name string, changes ...func(*csispec.CreateVolumeRequest)) *csispec.CreateVolumeRequest {
	return ofOrders(name, append(changes, with("restoreTarget", "vault"), with("restoreBackup", "latest"))...)
}

// says runs a command, and requires words in its output or its error.
func (r *fixture) says(command string, succeeds bool, words ...string) string {
	r.t.Helper()
	out, err := r.server.CLI(r.t.Context(), strings.Fields(command)...)
	if (err == nil) != succeeds {
		r.t.Fatalf("gabion %s: %v\n%s", command, err, out)
	}
	if err != nil {
		out += err.Error()
	}
	for _, word := range words {
		if !strings.Contains(out, word) {
			r.t.Errorf("gabion %s does not say %q:\n%s", command, word, out)
		}
	}
	return out
}

func (r *fixture) writeAndBackUp(id string, b byte) {
	r.t.Helper()
	r.write(id, 0, b)
	r.says("backup create --target cluster://vault "+id, true)
}

func TestRestoreByNameTakesTheCurrentVolume(t *testing.T) {
	t.Parallel()
	_, flags := newVault(t)
	r, fresh := newFixture(t, flags...), newFixture(t, flags...)
	january := r.create(ofOrders("january")).GetVolumeId()
	r.writeAndBackUp(january, 'J')
	june := r.restores(restoredOrders("june"), 'J')
	r.writeAndBackUp(june, 'U')
	fresh.restores(restoredOrders("straight"), 'U')
	fresh.says("standby create copy --source shop/orders --target vault -o json", true, june)

	r.says("backup create january --target cluster://vault", true) // the retained volume's schedule
	_, err := fresh.provision(restoredOrders("forked"), "")
	want(t, "after a backup of the retained volume", err, codes.FailedPrecondition, january, june, "restoreIgnore")
	fresh.says("standby create other --source shop/orders --target vault", false, january, june)
	ignoreJanuary := with("restoreIgnore", january)
	fresh.restores(restoredOrders("chosen", ignoreJanuary), 'U')

	r.writeAndBackUp(r.create(ofOrders("empty")).GetVolumeId(), 0)
	_, err = fresh.provision(restoredOrders("emptied", ignoreJanuary), "")
	want(t, "after the claim came back empty", err, codes.FailedPrecondition, june, "created empty")
}

func (r *fixture) awaitStandby(name, state string) {
	r.t.Helper()
	testkit.Eventually(r.t, time.Minute, "standby "+name+" is "+state, func() bool {
		var v view.Volume
		r.check(json.Unmarshal([]byte(r.says("volume show -o json "+name, true)), &v))
		return v.Standby.State == state && v.Standby.Backup != ""
	})
}

func TestPromotionTakesTheNewestData(t *testing.T) {
	t.Parallel()
	_, flags := newVault(t)
	r, site := newFixture(t, flags...), newFixture(t, flags...)
	source := r.create(ofOrders("source")).GetVolumeId()
	r.writeAndBackUp(source, '1')
	ids := map[string]string{}
	for name, interval := range map[string]string{"prompt": "5s", "rare": "24h", "outrun": "1s"} {
		var v view.Volume
		r.check(json.Unmarshal([]byte(site.says("standby create "+name+" --source shop/orders --target vault -o json --interval "+interval, true)), &v))
		ids[name] = v.ID
	}
	for _, name := range []string{"outrun", "rare", "prompt"} {
		site.awaitStandby(name, "following")
	}

	r.writeAndBackUp(source, '2')
	site.says("standby promote prompt", true)
	site.reads("the standby that caught up", ids["prompt"], 0, '2')
	_, err := site.server.CLI(t.Context(), "standby", "promote", "rare")
	site.asAdvised(err, "standby promote")
	site.reads("the stale standby", ids["rare"], 0, '1')

	site.writeAndBackUp(ids["prompt"], '3')
	site.says("standby promote outrun", false, ids["prompt"], "--allow-stale")
	site.awaitStandby("outrun", "failing")
	site.says("status", true, "outrun", ids["prompt"])
}

func TestCommandsTakeAClaim(t *testing.T) {
	t.Parallel()
	_, flags := newVault(t)
	r := newFixture(t, flags...)
	r.write(r.create(ofOrders("pvc-1")).GetVolumeId(), 0, 'a')
	r.says("volume show shop/orders", true, "pvc-1")
	r.says("volume set shop/orders --iops 500", true, "shop/orders")
	r.says("snapshot create shop/orders early", true)
	r.says("snapshot list --volume shop/orders", true, "early", "shop/orders")
	r.says("snapshot revert shop/orders early --yes shop/orders", true)
	r.says("backup create shop/orders --target cluster://vault", true)
	r.says("events --volume shop/orders --type VolumeCreated", true, "shop/orders")
	r.says("events --volume shop/orders --type VolumeCreated -o json", true, `"claim":"shop/orders"`)
	r.says("volume show shop/other", false, "no volume")

	r.create(ofOrders("pvc-2"))
	r.says("volume delete shop/orders", false, "pvc-1", "pvc-2")
	r.says("volume create shop/orders --size 1MiB", false, "is a claim")
}
