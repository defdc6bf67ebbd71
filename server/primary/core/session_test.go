package core

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
)

func TestLastServed(t *testing.T) {
	for name, c := range map[string]struct {
		before Map
		want   block.Generation
	}{
		"handed over to this node":   {Map{Generation: 6, Node: "a", Orderly: true}, 5},
		"handed over to another":     {Map{Generation: 6, Node: "b", Orderly: true}, 6},
		"opened before":              {Map{Generation: 6, Node: "a", Orderly: true, Opened: true}, 6},
		"granted after a failure":    {Map{Generation: 6, Node: "a"}, 6},
		"another grant came between": {Map{Generation: 5, Node: "a", Orderly: true}, 6},
	} {
		if got := lastServed(&Map{Generation: 7, Node: "a"}, &c.before); got != c.want {
			t.Errorf("%s: generation %d, want %d", name, got, c.want)
		}
	}
}
