package planner

import (
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// The volume has a hot group of 40 MiB and a cold one of 60. Each snapshot differs from the next in 10.
func TestLoggedSnapshotsThatMoveWithoutTheirSource(t *testing.T) {
	t.Parallel()
	w := newWorld(t, "a1 a2")
	v := w.volume("v", "a1", 40, 60)
	for n, name := range []string{"s1", "s2", "s3"} {
		s := w.clone(name, v)
		s.Snapshot, s.Source = true, &metapb.Source{VolumeId: "v", TakenAt: int64(n + 1)}
	}
	state, observed := w.input()
	observed.Usage = func(volume, _ string) (int64, *metapb.ImageUsage) {
		if volume == "v" {
			return 100 * mib, &metapb.ImageUsage{Charged: 100 * mib, ExtentGroups: []uint32{0, 1}, GroupCharged: []int64{40 * mib, 60 * mib}}
		}
		return 100 * mib, &metapb.ImageUsage{Charged: 10 * mib, ExtentGroups: []uint32{0}, GroupCharged: []int64{10 * mib}, Logged: true}
	}
	r := newRound(state, observed)
	from, to := r.disk("a1"), r.disk("a2")
	for _, c := range []struct {
		names       string
		groups      []uint32
		least, most int64
	}{
		{"v s1 s2 s3", []uint32{0, 1}, 130, 130},
		{"v s3", []uint32{0, 1}, 110, 110},
		{"s2", []uint32{0, 1}, 100, 100},
		{"s1 s2 s3", []uint32{0, 1}, 120, 120},
		{"s1 s3", []uint32{0, 1}, 120, 130},
		{"v s1", []uint32{0, 1}, 130, 130},
		{"s2", []uint32{0}, 40, 64},
		{"s2", []uint32{1}, 60, 60},
	} {
		parts, _ := groupSet{}.add(c.groups).divide(r.families[0].share(from)...)
		parts = slices.DeleteFunc(parts, func(p part) bool { return !slices.Contains(strings.Fields(c.names), p.Id) })
		if got := r.measure(parts, from).size(to); got < c.least*mib || got > c.most*mib {
			t.Errorf("groups %v of %s: %.1f MiB, want %d to %d", c.groups, c.names, float64(got)/mib, c.least, c.most)
		}
	}
}

// The volume and its new snapshot share 60 MiB, so neither has any alone. The old snapshot has 40.
func TestJobSharesNoMoreThanItsRelativesHave(t *testing.T) {
	t.Parallel()
	w := newWorld(t, "a1 a2")
	v := w.volume("v", "a1", 60)
	for n, name := range []string{"old", "new"} {
		s := w.clone(name, v)
		s.Snapshot, s.Source = true, &metapb.Source{VolumeId: "v", TakenAt: int64(n + 1)}
	}
	state, observed := w.input()
	observed.Usage = func(volume, _ string) (int64, *metapb.ImageUsage) {
		if volume == "v" {
			return 60 * mib, &metapb.ImageUsage{Charged: 60 * mib}
		}
		return map[string]int64{"old": 40, "new": 60}[volume] * mib, &metapb.ImageUsage{Logged: true}
	}
	r := newRound(state, observed)
	from, f := r.disk("a1"), r.families[0]
	parts := slices.DeleteFunc(slices.Clone(f.share(from)), func(p part) bool { return p.Id == "old" })
	if got := r.exclusive(r.withParts(&job{need: need{from: from}, family: f}, parts)) / mib; got != 20 {
		t.Errorf("the job has %d MiB alone, want 20", got)
	}
}
