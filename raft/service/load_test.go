package service

import (
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestLoadConditionNamesWhoActsNext(t *testing.T) {
	for remedy, load := range map[string]*metapb.Load{
		"repeat it":             {Origin: "o", Failure: "broken", Permanent: true},
		"keeps trying":          {Target: "t", Backup: "b", Failure: "broken"},
		"has given up":          {Target: "t", Backup: "b", Failure: "broken", Permanent: true},
		"gabion volume release": {Target: "t", Backup: "b", Suspended: true},
	} {
		if got := loadCondition(&metapb.Volume{Name: "db", Load: load}); len(got) != 1 || !strings.Contains(got[0].GetRemedy(), remedy) {
			t.Errorf("%v: got %v, want a remedy with %q", load, got, remedy)
		}
	}
}
