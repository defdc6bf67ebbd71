package storagenode

import (
	"context"
	"errors"
	"maps"
	"math"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/replica"
)

// usageLeader is the leader's side of usage reports, for images with distinct ids.
type usageLeader struct {
	metapb.MetadataClient
	loseAnswer bool
	version    uint64
	used       map[string]int64
	details    map[string]*metapb.ImageUsage
	size       int // of the last heartbeat
}

func (l *usageLeader) ReportDisks(_ context.Context, in *metapb.ReportDisksRequest, _ ...grpc.CallOption) (*metapb.ReportDisksResponse, error) {
	if l.size = proto.Size(in); l.size > 1<<20 {
		return nil, block.ErrTooLarge
	}
	replace := in.UsageBase == 0
	if replace {
		l.used, l.details = map[string]int64{}, map[string]*metapb.ImageUsage{}
	}
	if replace || in.UsageBase == l.version {
		for _, c := range in.Contents {
			maps.Copy(l.used, c.Used)
			maps.Copy(l.details, c.Details)
		}
		maps.DeleteFunc(l.used, func(_ string, bytes int64) bool { return bytes == 0 })
		l.version = in.UsageVersion
	}
	if l.loseAnswer {
		l.loseAnswer = false
		return nil, block.ErrUnknown
	}
	return &metapb.ReportDisksResponse{UsageVersion: l.version}, nil
}

func imageID(i int) block.VolumeID {
	return block.VolumeID{UUID: block.UUID{1, byte(i >> 16), byte(i >> 8), byte(i)}}
}

// registrarWith has so many images, spread over so many disks.
func registrarWith(l *usageLeader, disks, images int) (*registrar, []replica.Report) {
	list := make([]replica.Report, disks)
	for i := range list {
		list[i] = replica.Report{ID: block.DiskID{UUID: imageID(i).UUID}, Online: true, Used: map[block.VolumeID]int64{}}
	}
	for i := range images {
		list[i%disks].Used[imageID(i)] = math.MaxInt64
	}
	return &registrar{
		client: l, node: &metapb.Node{Name: strings.Repeat("n", 253)}, changed: make(chan struct{}, 1),
		disks: func() []replica.Report { return list }, locations: noLocations, details: noDetails,
	}, list
}

// heartbeats sends a heartbeat and those that follow it at once, and counts them.
func heartbeats(t *testing.T, r *registrar) int {
	t.Helper()
	for n := 1; n < 100; n++ {
		testkit.Check(t, r.send(t.Context()))
		if len(r.changed) == 0 {
			return n
		}
		<-r.changed
	}
	t.Fatal("the heartbeats do not pause")
	return 0
}

func TestUsageOfManyImages(t *testing.T) {
	const images = 100_000
	l := &usageLeader{}
	r, disks := registrarWith(l, 3, images)
	if n := heartbeats(t, r); n != 5 || len(l.used) != images {
		t.Fatalf("%d heartbeats reported %d images", n, len(l.used))
	}
	delete(disks[0].Used, imageID(0))
	l.loseAnswer = true
	if err := r.send(t.Context()); !errors.Is(err, block.ErrUnknown) {
		t.Fatal(err)
	}
	disks[1].Used[imageID(1)] = 7
	if n := heartbeats(t, r) + heartbeats(t, r); n != 2 || l.size > 1024 || len(l.used) != images-1 || l.used[imageID(1).String()] != 7 {
		t.Errorf("two changes took %d heartbeats, the last of %d bytes, and left %d images", n, l.size, len(l.used))
	}
	*l = usageLeader{}
	heartbeats(t, r)
	if heartbeats(t, r); len(l.used) != images-1 {
		t.Errorf("a new leader has %d images", len(l.used))
	}
}

func TestUsageDetails(t *testing.T) {
	const images = 200
	l := &usageLeader{}
	r, disks := registrarWith(l, 1, images)
	largest := replica.ImageSpace{Charged: math.MaxInt64}
	largest.ExtentGroups = slices.Grow(largest.ExtentGroups, 4096)[:4096]
	for i := range largest.ExtentGroups {
		largest.ExtentGroups[i].ExtentGroup, largest.ExtentGroups[i].Charged = math.MaxUint32, math.MaxInt64
	}
	measure := func() {
		disks[0].Spaces = map[block.VolumeID]*replica.ImageSpace{}
		for id := range disks[0].Used {
			space := largest
			disks[0].Spaces[id] = &space
		}
	}
	measure()
	if heartbeats(t, r); len(l.details) != images {
		t.Fatalf("%d images have details", len(l.details))
	}
	measure()
	disks[0].Spaces[imageID(1)] = &replica.ImageSpace{Exclusive: 7, Charged: 7}
	if n := heartbeats(t, r); n != 1 || l.size > 1024 || l.details[imageID(1).String()].Exclusive != 7 {
		t.Errorf("one change took %d heartbeats, the last of %d bytes", n, l.size)
	}
	*l = usageLeader{}
	heartbeats(t, r)
	if heartbeats(t, r); len(l.details) != images {
		t.Errorf("a new leader has %d details", len(l.details))
	}
}

func TestUsageOfDiskThatReturns(t *testing.T) {
	l := &usageLeader{}
	r, disks := registrarWith(l, 2, 2)
	for _, n := range []int{2, 1, 2} {
		r.disks = func() []replica.Report { return disks[:n] }
		if heartbeats(t, r); len(l.used) != n {
			t.Errorf("%d disks have %d images", n, len(l.used))
		}
	}
}

// With the most disks and conditions, and the longest texts, a heartbeat still carries usage.
func TestLargestHeartbeat(t *testing.T) {
	l, text := &usageLeader{}, strings.Repeat("t", process.MaxText)
	r, disks := registrarWith(l, 1024, 10_000)
	r.details = func(in *metapb.ReportDisksRequest, _ []replica.Report) {
		in.Conditions = slices.Repeat([]*metapb.Condition{{Severity: metapb.Condition_ERROR, Object: text, Problem: text, Remedy: text}}, maxConditions+1)
	}
	for i := range disks {
		d := &disks[i]
		d.Path, d.Problem, d.Mode, d.Incarnation.Boot = text[:maxDiskTexts/len(disks)], text, "buffered", d.ID.UUID
		d.Capacity, d.Available, d.MaxFileSize = math.MaxInt64, math.MaxInt64, block.MaxVolumeSize
	}
	if heartbeats(t, r); len(l.used) != 10_000 {
		t.Errorf("%d images were reported", len(l.used))
	}
	disks[0].Path += "x"
	if err := r.announce(t.Context()); !errors.Is(err, block.ErrTooLarge) || !strings.Contains(err.Error(), "--disk") {
		t.Errorf("paths beyond the limit: %v", err)
	}
}
