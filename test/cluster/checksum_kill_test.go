package cluster_test

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

func TestACrashHidesNoDamage(t *testing.T) {
	t.Parallel()
	r := &racks{Cluster: rig.Start(t, rig.Spec{})}
	r.settled(t)
	inOrder(t, []step{
		{"a kill leaves damage corrupt", r.killLeavesDamage},
		{"a power cut's doubt is reported", r.doubtIsReported},
	})
}

const rottenAt = 2 * mib

// crashBesideRot damages a block of an only replica after a clean stop. It then writes twenty scattered
// blocks of the same extent, none within 20 MiB of the damage, and kills the server.
func (r *racks) crashBesideRot(t *testing.T, name string) *specimen {
	n1 := r.Servers[0]
	v := r.specimen(t, n1, name, 64*mib, "--replicas", "1")
	testkit.Check(t, n1.Stop())
	v.corrupt(t, n1, rottenAt)
	ready(t, n1)
	r.settled(t)
	conn := connect(t, n1, v.uris)
	for n := range 20 {
		off := (24 + n*7%20*2) * mib
		copy(v.model[off:], page(byte('a'+n)))
		testkit.Check(t, errors.Join(conn.write(int64(off), v.model[off:][:checksumBlock]), conn.flush()))
	}
	n1.Kill()
	return v
}

func (r *racks) killLeavesDamage(t *testing.T) {
	n1 := r.Servers[0]
	v := r.crashBesideRot(t, "killed")
	ready(t, n1)
	v.verifyAllBut(t, n1, rottenAt)
	v.scrubFinds(t, n1, rottenAt)
	awaitEvent(t, n1, "BlocksLost", "")
	for _, e := range eventsOf(t, n1, "BlocksUnverified") {
		t.Errorf("no write was in flight, but: %+v", e)
	}
	cli(t, n1, "detach", v.name)
	cli(t, n1, "volume", "delete", v.name)
}

// Without its token, the server ignores its shared memory, as it does after a power cut.
func (r *racks) doubtIsReported(t *testing.T) {
	n1 := r.Servers[0]
	v := r.crashBesideRot(t, "unplugged")
	testkit.Check(t, os.Remove(filepath.Join(n1.Disks[0], ".probe")))
	ready(t, n1)
	v.verifyRange(t, n1, rottenAt+checksumBlock, len(v.model))
	awaitEvent(t, n1, "BlocksUnverified", v.disk(t, n1))
	out, err := n1.CLI(t.Context(), "volume", "scrub", v.name, "--timeout", "2m")
	testkit.Check(t, err)
	mentions(t, out, "unverified", "the first at offset 2097152")
}
