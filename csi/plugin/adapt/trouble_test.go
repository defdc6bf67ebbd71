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

func TestTroubleIsMatchedByIDBeforeName(t *testing.T) {
	got := troubleByVolume([]*metapb.Condition{
		{Object: "reworded", VolumeId: "1"},
		{Object: "volume b"},                // from an older leader
		{Object: "volume c", VolumeId: "4"}, // another volume has taken the name
		{Object: "node c"},
	}, []*metapb.Volume{{Id: "1", Name: "a"}, {Id: "2", Name: "b"}, {Id: "3", Name: "c"}})
	if len(got["1"]) != 1 || len(got["2"]) != 1 || len(got["3"]) != 0 {
		t.Errorf("got %+v", got)
	}
}
