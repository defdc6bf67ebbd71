package storagenode

import (
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/server/rawdisk"
)

func TestAServerWarnsOfDevicesThatNothingWillMount(t *testing.T) {
	s := &diskSet{environment: &environment{Config: Config{Data: t.TempDir()}}}
	s.devices.disks.Store(&[]rawdisk.Disk{{UUID: "a"}})
	status, absent := s.askKeeper(t.Context(), rawdisk.Request{Operation: rawdisk.Status})
	if w := s.keeperWarning(status, absent); w == nil || !strings.Contains(w.Remedy, "--accept-risk "+noKeeper) {
		t.Errorf("without a keeper: %v", w)
	}
	s.AcceptedRisks = []string{noKeeper}
	if w, err := s.keeperWarning(status, absent), s.checkAcceptedRisks(); w != nil || err != nil {
		t.Errorf("with the risk accepted: %v, %v", w, err)
	}
	if w := s.keeperWarning(rawdisk.Reply{Mounted: []string{"a"}}, nil); w == nil || w.Remedy != propagationRemedy {
		t.Errorf("with a mount that only the keeper sees: %v", w)
	}
}
