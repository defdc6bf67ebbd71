package kube

import (
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
)

const twoEvents = `{"type":"ADDED","object":{"metadata":{"name":"a"}}}
{"type":"DELETED","object":{"metadata":{"name":"b"}}}
`

func TestWatchEnds(t *testing.T) {
	for rest, want := range map[string]error{
		"":                                 nil,
		`{"type":"ADDED","obj`:             block.ErrUnavailable,
		"<html>":                           block.ErrUnavailable,
		`{"type":"ADDED","object":"text"}`: block.ErrCorrupt,
		`{"type":"ERROR","object":{"kind":"Status","message":"too old","code":410}}`: block.ErrUnavailable,
	} {
		var names []string
		err := readEvents(strings.NewReader(twoEvents+rest), func(c PersistentVolumeClaim) { names = append(names, c.Metadata.Name) })
		if !errors.Is(err, want) || !slices.Equal(names, []string{"a", "b"}) {
			t.Errorf("after %q: %q, %v; want %v", rest, names, err, want)
		}
	}
}

func FuzzWatch(f *testing.F) {
	f.Add(twoEvents)
	f.Fuzz(func(t *testing.T, stream string) {
		err := readEvents(strings.NewReader(stream), func(PersistentVolume) {})
		if err != nil && !errors.Is(err, block.ErrUnavailable) && !errors.Is(err, block.ErrCorrupt) {
			t.Error(err)
		}
	})
}
