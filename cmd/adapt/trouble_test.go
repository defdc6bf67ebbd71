package adapt

import (
	"testing"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// Kubernetes must not take a volume with a lost block for one that is down.
func TestDamageIsNoOutage(t *testing.T) {
	if got := troubleFrom(&metapb.Condition{Severity: metapb.Condition_ERROR, Damage: true}); got.Severe || got.Reason != "DataDamaged" {
		t.Errorf("damage: %+v", got)
	}
	if got := troubleFrom(&metapb.Condition{Severity: metapb.Condition_ERROR}); !got.Severe || got.Reason != "NotServed" {
		t.Errorf("outage: %+v", got)
	}
}
