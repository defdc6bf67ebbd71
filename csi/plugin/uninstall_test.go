package plugin

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/kube/kubetest"
	"github.com/gabion-storage/gabion/internal/block"
)

func TestCheckUninstall(t *testing.T) {
	api := kubetest.New(t)
	volume := func(driver, claim, phase string) string {
		return fmt.Sprintf(`{"spec": {"csi": {"driver": %q}, "claimRef": {"namespace": "ns", "name": %q, "uid": "u"}}, "status": {"phase": %q}}`, driver, claim, phase)
	}
	list := `{"kind": "PersistentVolumeList", "items": [` + volume("other", "foreign", "Bound") + "," + volume(driver.Name, "old", "Released")
	check := func(answer string, want error, says string) {
		t.Helper()
		api.Serve("/api/v1/persistentvolumes", answer)
		if err := CheckUninstall(t.Context(), api.Config(t)); !errors.Is(err, want) || !strings.Contains(fmt.Sprint(err), says) {
			t.Errorf("got %v, want %v with %q", err, want, says)
		}
	}
	check(list+"]}", nil, "")
	check(list+","+volume(driver.Name, "db", "Bound")+"]}", block.ErrInUse, "1 claim (ns/db)")
	check("{}", block.ErrCorrupt, "cannot tell")
	if CheckUninstall(t.Context(), t.TempDir()+"/missing") == nil {
		t.Error("the check passes without its kubeconfig")
	}
	api.Down(true)
	check(list+"]}", block.ErrUnavailable, "cannot tell")
}
