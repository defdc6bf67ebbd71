package service

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestUnknownRackListsTheRacks(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.registerIn("r2", "n1", disk(1, 100*gib))
	w.registerIn("r1", "n2", disk(2, 100*gib))
	w.registerIn("r2", "n3", disk(3, 100*gib))
	w.consumer("k1", "compute", 0)
	create := func(racks ...string) string {
		_, err := w.CreateVolume(t.Context(), &metapb.CreateVolumeRequest{Name: "db", Size: gib, Racks: racks})
		if code(err) != codes.ResourceExhausted || !errors.Is(err, block.ErrNoSpace) {
			t.Fatalf("got %v (%v), want RESOURCE_EXHAUSTED and ErrNoSpace", err, code(err))
		}
		return err.Error()
	}
	want := `volume "db": no such rack "nope": the cluster's racks are "compute", "r1", "r2"`
	if got := create("nope"); got != want {
		t.Errorf("got %q, want %q", got, want)
	}
	var many []string
	for i := range maxRacks {
		many = append(many, fmt.Sprint("x", i))
	}
	if got := create(many...); !strings.Contains(got, `"x14" or "x15" (and 1008 more):`) {
		t.Errorf("the list is not shortened: %s", got)
	}
}
