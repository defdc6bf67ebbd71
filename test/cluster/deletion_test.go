package cluster_test

import (
	"encoding/json"
	"errors"
	"os"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// Each of three replicas has another bad block. The one that stays is repaired before the others go.
func TestLowerReplicaCountKeepsEveryBlock(t *testing.T) {
	t.Parallel()
	r := &racks{Cluster: rig.New(rig.Spec{})}
	n1, _, _ := r.Add(t), r.Add(t), r.Add(t)
	for name, checksums := range map[string]string{"checked": "--checksums=true", "unchecked": "--checksums=false"} {
		v := r.specimen(t, n1, name, 4*mib, checksums)
		for i, s := range r.Servers {
			v.corrupt(t, s, int64(i)*(mib+checksumBlock))
		}
		cli(t, n1, "volume", "set", name, "--replicas", "1")
		v.await(t, n1, "one replica is left", func(state *metapb.GetVolumeResponse) bool {
			return len(state.GetReplicas()) == 1
		})
		v.verify(t, n1)
	}
	if repaired := scrubVolume(t, n1, "checked"); repaired != 0 {
		t.Errorf("a scrub repaired %d blocks of the only replica", repaired)
	}
	for _, e := range eventsOf(t, n1, "BlocksLost", "ReplicasDisagree") {
		t.Errorf("unexpected event: %+v", e)
	}
}

// A scrub of 50 blocks that lie 1 GiB apart asks a replica a few times per block, not once per MiB,
// and still finds a block that has turned into a hole.
func TestScrubOfScatteredBlocks(t *testing.T) {
	t.Parallel()
	const blocks, stride = 50, 1 << 30
	r := &racks{Cluster: rig.New(rig.Spec{})}
	n1, n2 := r.Add(t), r.Add(t)
	v := &specimen{racks: &racks{r.Cluster, volume(t, n1, "v", "50GiB", "--replicas", "2", "--rack", n1.Rack)}, name: "v"}
	conn := connect(t, n1, v.uris)
	for n := range int64(blocks) {
		testkit.Check(t, conn.write(n*stride+n*mib, page('a')))
	}
	testkit.Check(t, errors.Join(conn.flush(), conn.disconnect()))
	v.inSync(t)
	f, err := os.OpenFile(v.file(t, n2, "head.img"), os.O_WRONLY, 0)
	testkit.Check(t, err)
	testkit.Check(t, errors.Join(punch(f, 7*(stride+mib), checksumBlock), f.Sync(), f.Close()))

	before := metric(t, n2, "gabion_replica_requests_total")
	var result struct{ Repaired int }
	testkit.Check(t, json.Unmarshal([]byte(cli(t, n1, "volume", "scrub", "v", "--timeout", "5m", "-o", "json")), &result))
	if requests := metric(t, n2, "gabion_replica_requests_total") - before; requests < blocks || requests > 20*blocks || result.Repaired != 1 {
		t.Errorf("the scrub took %v requests and repaired %d blocks; want %d to %d, and 1", requests, result.Repaired, blocks, 20*blocks)
	}
}

// Without checksums, neither of two replicas that differ is dropped until the block is overwritten.
func TestConflictKeepsASurplusReplica(t *testing.T) {
	t.Parallel()
	r := &racks{Cluster: rig.New(rig.Spec{})}
	n1, n2 := r.Add(t), r.Add(t)
	v := r.specimen(t, n1, "v", 4*mib, "--replicas", "2", "--checksums=false")
	v.corrupt(t, n2, mib)
	cli(t, n1, "volume", "set", "v", "--replicas", "1")
	awaitStatus(t, n1, "majority")
	if replicas := v.state(t, api(t, n1)).GetReplicas(); len(replicas) != 2 {
		t.Fatalf("the replicas are %v, want both", replicas)
	}
	testkit.Check(t, connect(t, n1, v.uris).write(mib, v.model[mib:mib+checksumBlock]))
	v.await(t, n1, "one replica is left", func(state *metapb.GetVolumeResponse) bool { return len(state.GetReplicas()) == 1 })
	v.verify(t, n1)
}
