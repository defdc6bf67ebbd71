package cli

import (
	"errors"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	diskA     = "3f2a9c1e-0000-4000-8000-000000000001"
	diskB     = "3f2b0000-0000-4000-8000-000000000002"
	diskAName = "n1:/mnt/a (3f2a9c1e)"
)

// withTwoDisks is a service with a volume, a condition and events that refer to diskA.
func withTwoDisks() *fakeService {
	v := aVolume()
	v.Replicas = []*metapb.Replica{{DiskId: diskA, State: metapb.Replica_OUT}}
	return &fakeService{
		disks:      []*metapb.Disk{{Id: diskA, Node: "n1", Path: "/mnt/a"}, {Id: diskB, Node: "n2", Path: "/mnt/a"}},
		conditions: []*metapb.Condition{{Object: "disk " + diskA}},
		causes:     []*metapb.Cause{{Object: "disk " + diskA}},
		get:        func(*metapb.GetVolumeRequest) (*metapb.GetVolumeResponse, error) { return v, nil },
		watch: func(_ *metapb.WatchRequest, s grpc.ServerStreamingServer[metapb.Event]) error {
			return errors.Join(
				s.Send(&metapb.Event{Index: 1, DiskId: diskA, Message: "a replica was marked out"}),
				s.Send(&metapb.Event{Index: 2, DiskId: diskA, Message: "disk " + diskAName + " failed"}))
		},
	}
}

func TestDisksAreNamedInTextAndKeepTheirIDInJSON(t *testing.T) {
	t.Parallel()
	for line, times := range map[string]int{"volume show db": 1, "volume declare-lost db": 1, "status": 1, "events": 2, "disk drain " + diskA: 1} {
		c := withTwoDisks()
		if _, out, errs := c.gabion(t, strings.Fields(line)...); strings.Count(out, diskAName) != times || strings.Contains(out, diskA) {
			t.Errorf("%s:\n%s%s", line, out, errs)
		}
		if _, out, errs := c.gabion(t, strings.Fields(line+" -o json")...); !strings.Contains(out, diskA) {
			t.Errorf("%s -o json:\n%s%s", line, out, errs)
		}
	}
}

func TestDiskArguments(t *testing.T) {
	t.Parallel()
	for _, test := range []struct{ text, id, refusal string }{
		{text: diskA, id: diskA},
		{text: "3f2a", id: diskA},
		{text: "n1:/mnt/a", id: diskA},
		{text: "n2:/mnt/a/", id: diskB},
		{text: "3F2B", id: diskB},
		{text: "3f2", refusal: "matches 2 disks: use one of the ids " + diskA + " (n1:/mnt/a), " + diskB + " (n2:/mnt/a)"},
		{text: "n1:/mnt", refusal: "there is no disk"},
		{text: "/mnt/a", refusal: "there is no disk"},
	} {
		for _, command := range []string{"disk drain", "volume declare-lost db --yes db --replica", "volume declare-lost db --yes db --copy"} {
			c := withTwoDisks()
			code, _, errs := c.gabion(t, append(strings.Fields(command), test.text)...)
			if strings.Join(c.actedOn, ",") != test.id || (code == 0) != (test.id != "") || !strings.Contains(errs, test.refusal) {
				t.Errorf("%s %s: exit %d, acted on %v, %s", command, test.text, code, c.actedOn, errs)
			}
		}
	}
}

// An unset shell variable must not select the only disk.
func TestEmptyDiskArgumentMatchesNothing(t *testing.T) {
	t.Parallel()
	c := &fakeService{disks: []*metapb.Disk{{Id: diskA}}}
	if code, _, _ := c.gabion(t, "disk", "drain", ""); code != 1 || c.actedOn != nil {
		t.Errorf("exit %d, acted on %v", code, c.actedOn)
	}
}

func TestReplicaAndCopyFlagsCombine(t *testing.T) {
	t.Parallel()
	c := withTwoDisks()
	_, _, errs := c.gabion(t, "volume", "declare-lost", "db", "--yes", "db", "--replica", diskA, "--copy", diskB)
	if !slices.Equal(c.actedOn, []string{diskA, diskB}) {
		t.Errorf("acted on %v, %s", c.actedOn, errs)
	}
}

func TestNodesAndDisksAreCompleted(t *testing.T) {
	t.Parallel()
	c := withTwoDisks()
	c.nodes = []*metapb.Node{{Name: "n1"}, {Name: "n2"}}
	for line, want := range map[string]string{"disk drain": "n1:/mnt/a\nn2:/mnt/a\n:", "node drain": "n1\nn2\n:", "node drain n1": ":"} {
		if _, out, _ := c.gabion(t, append(strings.Fields("__complete "+line), "")...); !strings.HasPrefix(out, want) {
			t.Errorf("%s: a shell is offered %q", line, out)
		}
	}
}

// An operator who reads "drained" may pull the disk, so the word must wait until the disk is empty.
func TestDrainedOnlyWhenEmpty(t *testing.T) {
	t.Parallel()
	for _, left := range []int64{0, 3} {
		c := &fakeService{disks: []*metapb.Disk{{Id: diskA, Node: "n1", Path: "/mnt/a", Drained: true, ExtentGroups: left}}}
		for _, line := range []string{"node drain n1", "disk drain n1:/mnt/a", "disk list"} {
			_, out, errs := c.gabion(t, strings.Fields(line)...)
			if strings.Contains(out, "drained") != (left == 0) || strings.Contains(out, "draining") != (left > 0) {
				t.Errorf("%s with %d extent groups left:\n%s%s", line, left, out, errs)
			}
		}
	}
}

func TestDisksAreFoundByTheirHardware(t *testing.T) {
	t.Parallel()
	const diskC = "aaaa0000-0000-4000-8000-000000000003"
	at := func(device, serial string) *metapb.DiskLocation {
		return &metapb.DiskLocation{Node: "n1", Device: device, Alias: "/dev/disk/by-id/" + serial, Serial: serial, Managed: true}
	}
	for text, want := range map[string]string{
		"n1:/dev/sdb": diskA, "n1:/dev/disk/by-id/S1": diskA, "s1": diskA, "n1:S2": diskB, "n1:/dev/sdc": diskC,
		"n2:/dev/sdb": "", "/dev/sdb": "", "n1:": "", "S": "",
	} {
		c := &fakeService{disks: []*metapb.Disk{
			{Id: diskA, Node: "n1", Location: at("/dev/sdb", "S1")},
			{Id: diskB, Removed: true, Location: at("/dev/sdb", "S2")},
			{Id: diskC, Location: at("/dev/sdc", "")},
		}}
		if _, _, errs := c.gabion(t, "disk", "drain", text); strings.Join(c.actedOn, ",") != want {
			t.Errorf("%s: acted on %v, %s", text, c.actedOn, errs)
		}
	}
}

func TestKindsOfSpace(t *testing.T) {
	t.Parallel()
	disks := []*metapb.Disk{{Id: diskA, Node: "n1", Capacity: 10, Available: 6}}
	unmeasured, current := &fakeService{disks: disks}, &fakeService{disks: disks, space: &metapb.Space{Live: 1, Reserved: 2, Reclaimable: 3, Free: 4}}
	const inJSON = `"space": { "live": 1, "reserved": 2, "reclaimable": 3, "free": 4 }`
	for _, c := range []struct{ line, current, unmeasured string }{
		{"status", "1B live, 2B reserved, 3B reclaimable, 4B free", "0B free of 0B"},
		{"status -o json", inJSON, `"used": 0`},
		{"disk list -o json", inJSON, `"available": 6`},
	} {
		if _, out, errs := current.gabion(t, strings.Fields(c.line)...); !says(out, c.current) {
			t.Errorf("%s: want %q:\n%s%s", c.line, c.current, out, errs)
		}
		if _, out, errs := unmeasured.gabion(t, strings.Fields(c.line)...); !says(out, c.unmeasured) || says(out, `"space"`) {
			t.Errorf("%s, without the kinds of space: want %q:\n%s%s", c.line, c.unmeasured, out, errs)
		}
	}
}
