package service

import (
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func (w *world) wantOneCondition(volume string, words ...string) {
	w.t.Helper()
	list := w.volume(volume).Conditions
	if len(list) != 1 || slices.ContainsFunc(words, func(s string) bool { return !strings.Contains(list[0].Problem+list[0].Remedy, s) }) {
		w.t.Errorf("want one condition with %q: %v", words, list)
	}
}

func TestDeadNodeIsOneConditionOfAVolume(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 3)
	p := w.fill("v", 1, d...)[0]
	w.only(d[1], d[2])
	w.wantOneCondition("v00", "It is degraded", "primary, node n1, is down")
	w.only(d[0], d[1])
	w.wantOneCondition("v00", "It is degraded", "Node n3 is down")
	wantError(t, p.markOut(d[2], false), nil)
	w.complain("n1", condition(metapb.Condition_WARNING, "volume v00", "The replica on disk "+d[2].Id+" is marked out.", "Bring it back."))
	w.wantOneCondition("v00", "newer writes are missing", "Node n3 is down", "Start `gabion server`")
}

func TestUnwrittenVolumeCountsReachableNodes(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 3)
	w.createReplicated("empty", 3)
	w.wantHealth("empty", metapb.VolumeHealth_HEALTHY, 3)
	w.only(d[0], d[1])
	w.wantHealth("empty", metapb.VolumeHealth_HEALTHY, 2)
}

func TestCordonExplainsMissingLocality(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 3)
	for name, node := range map[string]int{"far": 0, "near": 1} {
		testkit.Check(t, w.tryCreate(name, gib, &metapb.Policy{Replicas: 1, Locality: metapb.Policy_CONSUMER}))
		w.serve(w.volume(name).Volume.Id, []string{"n1", "n2"}[node], d[node]).commit(d[node])
		w.attach(name, "n2")
	}
	w.wantCauses()
	testkit.Must(w.Cordon(t.Context(), &metapb.CordonRequest{Node: "n2"}))
	tells(t, w.wantCauses("NodeCordoned 1/0")[0], 0, "locality")
	w.wantOneCondition("far", "node n2 is cordoned", "gabion node uncordon n2")
}
