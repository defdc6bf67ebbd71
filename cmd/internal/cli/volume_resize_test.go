package cli

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestRelativeResize(t *testing.T) {
	t.Parallel()
	const gib, header = 1 << 30, metapb.EncryptionHeaderSize
	for _, test := range []struct {
		volume *metapb.Volume
		size   string
		want   int64
	}{
		{&metapb.Volume{Size: 10 * gib}, "+5GiB", 15 * gib},
		{&metapb.Volume{Size: 10 * gib}, "+1k", 10*gib + 4096},
		{&metapb.Volume{Size: 10 * gib}, "20gib", 20 * gib},
		{&metapb.Volume{Size: 10 * gib, WantedSize: 12 * gib}, "+5GiB", 17 * gib},
		{&metapb.Volume{Size: 10*gib + header, Policy: &metapb.Policy{Encrypted: true}}, "+5GiB", 15*gib + header},
	} {
		var got int64
		c := &fakeService{
			get: func(*metapb.GetVolumeRequest) (*metapb.GetVolumeResponse, error) {
				return &metapb.GetVolumeResponse{Volume: test.volume}, nil
			},
			resize: func(r *metapb.ResizeVolumeRequest) error { got = r.GetSize(); return nil },
		}
		if code, _, errs := c.gabion(t, "volume", "resize", "db", "--size", test.size); code != 0 || got != test.want {
			t.Errorf("%v, %s: exit %d, asked for %d, want %d: %s", test.volume, test.size, code, got, test.want, errs)
		}
	}
	for size, says := range map[string]string{"-5GiB": "cannot shrink", "+0": "must be positive", "++5G": "not a size", "+": "not a size", "+1000": "multiple of 4096"} {
		if code, _, errs := new(fakeService).gabion(t, "volume", "resize", "db", "--size", size); code != 2 || !strings.Contains(errs, says) {
			t.Errorf("%s: exit %d, %s", size, code, errs)
		}
	}
}

// The cluster applies every request, but its answers are lost.
func TestRetriedResizeGrowsOnce(t *testing.T) {
	t.Parallel()
	v := aVolume()
	var asked []int64
	c := &fakeService{
		get: func(*metapb.GetVolumeRequest) (*metapb.GetVolumeResponse, error) { return v, nil },
		resize: func(r *metapb.ResizeVolumeRequest) error {
			asked, v.Volume.Size = append(asked, r.GetSize()), r.GetSize()
			if len(asked) == 1 {
				return fmt.Errorf("%w: the leader changed", block.ErrUnavailable)
			}
			return fmt.Errorf("%w: the leader changed again", block.ErrUnknown)
		},
	}
	code, _, errs := c.gabion(t, "volume", "resize", "db", "--size", "+5GiB", "--timeout", "3s")
	if code != 1 || !strings.Contains(errs, "use --size 16106127360") {
		t.Errorf("exit %d, %s", code, errs)
	}
	if len(asked) < 2 || slices.Min(asked) != 15<<30 || slices.Max(asked) != 15<<30 {
		t.Errorf("asked for %v", asked)
	}
}
