package rig

import (
	"fmt"
	"os"
	"testing"

	"github.com/gabion-storage/gabion/test/cluster"
)

func TestMain(m *testing.M) { os.Exit(Main(m.Run)) }

func TestOverridesWinOverTheSpec(t *testing.T) {
	c := New(Spec{Racks: "a b", Flags: []string{"all"}, BootstrapFlags: []string{"first"}})
	for _, tc := range []struct {
		override cluster.Options
		want     string
	}{
		{cluster.Options{}, "n1 a [first all] disks=1 joins=false"},
		{cluster.Options{Node: "x", Rack: "y", Flags: []string{"own"}}, "x y [all own] disks=1 joins=true"},
		{cluster.Options{Disks: []string{}}, "n3 a [all] disks=0 joins=true"},
	} {
		s := c.Prepare(t, tc.override)
		joins := s.Join == c.Servers[0].MetadataAddress()
		if got := fmt.Sprintf("%s %s %v disks=%d joins=%t", s.Node, s.Rack, s.Flags, len(s.Disks), joins); got != tc.want {
			t.Errorf("got %q, want %q", got, tc.want)
		}
	}
}
