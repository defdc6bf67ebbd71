package cli

import (
	"encoding/json"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

// withFourVolumes lists its volumes on two pages.
func withFourVolumes() *fakeService {
	pages := map[string]*metapb.ListVolumesResponse{
		"": {
			NextToken: "more",
			Volumes: []*metapb.Volume{
				{Id: "1", Name: "db-1", Claim: &metapb.Claim{Namespace: "shop", Name: "data"}},
				{Id: "2", Name: "db-2", Claim: &metapb.Claim{Namespace: "blog", Name: "data"}},
			},
			Attachments: []*metapb.Attachment{{VolumeId: "2", Node: "k1"}, {VolumeId: "2", Node: "k2"}, {VolumeId: "2", Node: "k3"}},
			Health: []*metapb.VolumeHealth{
				{State: metapb.VolumeHealth_HEALTHY, Primary: "n1", Replicas: 2, DiskIds: []string{diskA, diskB}},
				{State: metapb.VolumeHealth_DEGRADED, Primary: "n2", Replicas: 1, DiskIds: []string{diskB}},
			},
		},
		"more": {
			Volumes:     []*metapb.Volume{{Id: "3", Name: "empty"}, {Id: "4", Name: "team/db"}},
			Attachments: []*metapb.Attachment{{VolumeId: "3", Node: "k1"}},
			Health: []*metapb.VolumeHealth{
				{State: metapb.VolumeHealth_HEALTHY, Primary: "n1", Replicas: 3},
				{State: metapb.VolumeHealth_BLOCKED, DiskIds: []string{diskA}},
			},
		},
	}
	c := withTwoDisks()
	c.nodes = []*metapb.Node{{Name: "n1", Rack: "r1", Up: true, Role: metapb.Node_LEADER}, {Name: "n2"}}
	c.get = nil // a call per volume would crash the test
	c.list = func(r *metapb.ListVolumesRequest) (*metapb.ListVolumesResponse, error) {
		page := proto.CloneOf(pages[r.GetStartingToken()])
		if !r.GetHealth() {
			page.Health = nil
		}
		return page, nil
	}
	return c
}

func TestVolumeListColumns(t *testing.T) {
	t.Parallel()
	c := withFourVolumes()
	_, out, errs := c.gabion(t, "volume", "list")
	if !says(out, "REPLICAS HEALTH PRIMARY CONSUMER CLAIM", "healthy n1 - shop/data", "degraded n2 k1,k2,+1 blog/data", "healthy n1 k1 -", "blocked - - -") || errs != "" {
		t.Errorf("%s%s", out, errs)
	}
	_, out, _ = c.gabion(t, "volume", "list", "-o", "json")
	if !says(strings.Join(strings.Fields(out), ""),
		`"health":"degraded","replicas_in_sync":1,"primary":{"node":"n2"},"disk_ids":["`+diskB+`"],"attachments":[{"id":"","node":"k1"`,
		`"health":"blocked","replicas_in_sync":0,"disk_ids":["`+diskA+`"],"attachments":[]`) {
		t.Error(out)
	}
}

func TestVolumeListFilters(t *testing.T) {
	t.Parallel()
	for filter, want := range map[string]string{
		"--health healthy": "13", "--health unhealthy": "24", "--health blocked,healthy": "134", "--health blocked --health degraded": "24",
		"--health damaged": "", "--node n1": "134", "--node n2": "12", "--primary n1": "13", "--consumer k1": "23", "--consumer k3": "2",
		"--disk n1:/mnt/a": "14", "--disk 3f2b": "12", "--namespace shop": "1", "-n blog": "2", "-A --claim data": "12", "--claim data": "12", "--claim blog/data": "2",
		"db-*": "12", "*db*": "124", "db": "", "db-[2-9]": "2", "team/*": "4", "db-? --health unhealthy --node n2": "2",
	} {
		code, out, errs := withFourVolumes().gabion(t, strings.Fields("volume list -o json "+filter)...)
		var volumes []view.ListedVolume
		err := json.Unmarshal([]byte(out), &volumes)
		if got := strings.Join(view.All(func(v view.ListedVolume) string { return v.ID }, volumes), ""); code != 0 || err != nil || volumes == nil || got != want {
			t.Errorf("%s: exit %d, listed %q, want %q: %v %s", filter, code, got, want, err, errs)
		}
	}
}

func TestVolumeListRefusesBadFilters(t *testing.T) {
	t.Parallel()
	for filter, want := range map[string]string{
		"--health sick": "must be healthy or", "--health=": "must be healthy or", "--node=": "must not be empty", "db[": "not a pattern",
		"a b": "give one pattern", "--node n9": "there is no node", "--primary n9": "there is no node", "--disk 3f2": "matches 2 disks",
	} {
		if code, out, errs := withFourVolumes().gabion(t, strings.Fields("volume list "+filter)...); code == 0 || out != "" || !says(errs, want) {
			t.Errorf("%s: exit %d\n%s%s", filter, code, out, errs)
		}
	}
}
