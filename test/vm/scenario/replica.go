package scenario

import (
	"time"

	"github.com/gabion-storage/gabion/test/vm/lab"
)

func replicaFaults() []lab.Scenario {
	return []lab.Scenario{
		{Name: "member/failing-disk", Run: failingReplicaDisk, Once: true, Timeout: 5 * time.Minute},
	}
}

// failingReplicaDisk: a disk of a server other than the primary fails under load. Clients see no error or
// long pause. Once the disk is repaired the replica is resynced, including writes that the disk
// falsely acknowledged.
func failingReplicaDisk(t *lab.T) {
	t.LoadDriver()
	servers := t.NewRacks()
	primary, victim := servers[0], servers[2]
	disk := t.FailingDiskOf(victim, 512)
	for _, s := range servers {
		s.Start()
	}
	p := t.Plugin()
	v := t.Volume(p, p, lab.VolumeSpec{Name: "v", Size: 16 * mib, Block: true, Parameters: map[string]string{"replicas": "3"}})
	l := t.LoadOf(lab.Shape{Workers: 2, Span: mib, Pace: 200 * time.Millisecond}, v.Up("pod"))
	replicas := func(n float64) func() bool {
		return func() bool { return primary.Metric("gabion_volume_members", `state="in"`) == n }
	}
	for range t.Rounds(1, 5) {
		for _, fault := range []struct {
			name  string
			how   lab.DiskFault
			shows bool // by itself
		}{{"refuses writes", lab.RefusesWrites, true}, {"drops writes", lab.DropsWrites, false}, {"is dead", lab.Dead, true}} {
			l.Quiet("a member's disk "+fault.name, longestPause, func() {
				disk.Fail(fault.how)
				if fault.shows {
					t.Eventually(30*time.Second, "the member is taken out", replicas(2))
				}
				l.Steady(30 * time.Second)
				disk.Repair()
				t.Eventually(30*time.Second, "the member is out", replicas(2))
				victim.Start()
				t.Eventually(time.Minute, "every copy counts", replicas(3))
			})
		}
	}
	l.Stop()
	for _, s := range servers[1:] {
		t.Sh("cmp", primary.Image(v), s.Image(v))
	}
	if said := t.KernelLines("error.* dev nbd"); len(said) > 0 {
		t.Errorf("an error has reached the client: %q", said)
	}
}

// longestPause is three times the pause that a failing replica may cause.
const longestPause = 3 * 2500 * time.Millisecond
