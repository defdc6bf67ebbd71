package schedule

import (
	"context"
	"fmt"
	"maps"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func (w *world) addRestore(name string, size int64) {
	w.must(&metapb.Command{Kind: &metapb.Command_CreateVolume{CreateVolume: &metapb.CreateVolume{
		Id: block.NewUUID().String(), Name: name, Size: size, Load: &metapb.Load{Target: "default", Backup: "b"},
		Policy: new(metapb.Policy).WithDefaults(w.state.View().Cluster()),
	}}})
	w.skip(time.Second)
}

// wantRunning counts the running jobs by their server, and by the first word of their volume's name.
func (w *world) wantRunning(want map[string]int) {
	w.Helper()
	got := map[string]int{}
	for key, j := range w.runner.jobs {
		id, _ := metapb.ParseVolumeID("volume id", key.volume)
		got[j.server]++
		got[strings.Fields(w.state.View().Volume(id).GetName())[0]]++
	}
	if !maps.Equal(got, want) {
		w.Errorf("the running jobs are %v, want %v", got, want)
	}
}

func TestEachServerHasItsOwnTurns(t *testing.T) {
	w := newWorld(t)
	for _, name := range []string{"n2", "n3"} {
		w.putNode(name, &metapb.Disk{Id: block.NewUUID().String(), Capacity: 1 << 48, State: metapb.Disk_ONLINE})
	}
	w.wantBackups("default")
	w.blockUntilCancelled()
	for i := range 40 {
		w.addRestore(fmt.Sprint("claim ", i), 1<<30)
	}
	term, end := context.WithCancel(t.Context())
	defer w.runner.wait()
	defer end()
	w.runner.round(term)
	w.wantRunning(map[string]int{"claim": 3 * restoresAtOnce, "n1": restoresAtOnce, "n2": restoresAtOnce, "n3": restoresAtOnce})
}

func TestSmallJobPassesLargeOnes(t *testing.T) {
	w := newWorld(t)
	w.wantBackups("default")
	w.blockUntilCancelled()
	for i, name := range []string{"large", "large", "large", "half", "small", "small", "tiny"} {
		w.addRestore(fmt.Sprint(name, " ", i), map[string]int64{"large": 2 << 40, "half": 1 << 40, "small": 10 << 30, "tiny": 1 << 30}[name])
	}
	term, end := context.WithCancel(t.Context())
	defer w.runner.wait()
	defer end()
	w.runner.round(term)
	w.wantRunning(map[string]int{"large": restoresAtOnce, "small": 1, "tiny": 1, "n1": restoresAtOnce + 2})
}

func TestFinishedJobStartsTheNext(t *testing.T) {
	for _, volumes := range []int{12, 120} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t)
			w.unchecked, w.runner.Transfers = true, instantBackups{w}
			w.wantBackups("default")
			for i := range volumes {
				w.addClaim("shop", fmt.Sprint("v", i), nil)
			}
			w.setPolicy("", "@daily", 0)
			w.pass(0)
			w.skip(24 * time.Hour)
			term, end := context.WithTimeout(t.Context(), roundEvery*3/2)
			defer end()
			Run(term, w.runner.Config)
			for vol := range w.state.View().Scheduled() {
				if vol.GetSchedules().GetBackup().GetLast() == nil {
					t.Fatalf("%s, one of %d volumes, has had to wait for a timer", vol.GetName(), volumes)
				}
			}
		})
	}
}
