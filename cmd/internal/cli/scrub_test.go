package cli

import (
	"context"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/gabion-storage/gabion/raft/metapb"
)

func (c *fakeService) ScrubVolume(_ context.Context, r *metapb.ScrubVolumeRequest) (*metapb.ScrubVolumeResponse, error) {
	return &metapb.ScrubVolumeResponse{Scrub: c.scrub(r)}, nil
}

func volumeWith(state *metapb.VolumeIntegrity) *metapb.GetVolumeResponse {
	r := aVolume()
	r.Checksums, r.Volume.Integrity = true, state
	return r
}

// says reports whether text has all the parts, ignoring the widths of columns.
func says(text string, parts ...string) bool {
	text = strings.Join(strings.Fields(text), " ")
	for _, p := range parts {
		if !strings.Contains(text, p) {
			return false
		}
	}
	return true
}

func TestScrubCommand(t *testing.T) {
	t.Parallel()
	clean := &metapb.Scrub{Id: 2, Checked: 3 << 20, Repaired: 1}
	lost := &metapb.Scrub{Id: 2, Lost: 3, Damaged: []*metapb.ByteRange{{Offset: 12288, Length: 8192}}}
	for _, c := range []struct {
		flags string
		last  *metapb.Scrub
		code  int
		want  []string
	}{
		{"", clean, 0, []string{"db (10GiB) is scrubbed checked 3MiB repaired 1 block lost 0 blocks conflicts 0 blocks"}},
		{"", &metapb.Scrub{Id: 2, Partial: true}, 0, []string{"is partly scrubbed", "Scrub again"}},
		{"", lost, 1, []string{"damaged 8192 bytes at offset 12288 damaged 1 more block", "has 3 lost blocks"}},
		{"", &metapb.Scrub{Id: 2, Conflicts: 1}, 1, []string{"1 conflicting block"}},
		{"", &metapb.Scrub{Id: 1}, 1, []string{"was cancelled"}},
		{"-o json", clean, 0, []string{`"checked": 3145728, "repaired": 1,`, `"damaged": [], "partial": false`}},
		{"-o json", lost, 1, []string{`"lost": 3`, `"offset": 12288, "length": 8192`}},
		{"--no-wait", lost, 0, []string{"is being scrubbed"}},
		{"--no-wait -o json", lost, 0, []string{`"id": 2`, `"lost": 0`}},
		{"--cancel", lost, 0, []string{"is not being scrubbed"}},
		{"--cancel -o json", lost, 0, []string{"null"}},
	} {
		server := &fakeService{
			get: func(*metapb.GetVolumeRequest) (*metapb.GetVolumeResponse, error) {
				return volumeWith(&metapb.VolumeIntegrity{Last: c.last}), nil
			},
			scrub: func(r *metapb.ScrubVolumeRequest) *metapb.Scrub {
				if r.GetCancel() {
					return nil
				}
				return &metapb.Scrub{Id: 2}
			},
		}
		code, out, errs := server.gabion(t, strings.Fields("volume scrub db "+c.flags)...)
		if code != c.code || !says(out+errs, c.want...) {
			t.Errorf("%q, %v: exit %d, want %d and %q:\n%s%s", c.flags, c.last, code, c.code, c.want, out, errs)
		}
	}
}

func TestAScrubsResultDoesNotNeedTheEvents(t *testing.T) {
	t.Parallel()
	server := &fakeService{
		get: func(*metapb.GetVolumeRequest) (*metapb.GetVolumeResponse, error) {
			return volumeWith(&metapb.VolumeIntegrity{Last: &metapb.Scrub{Id: 2}}), nil
		},
		scrub:     func(*metapb.ScrubVolumeRequest) *metapb.Scrub { return &metapb.Scrub{Id: 2} },
		eventsErr: status.Error(codes.PermissionDenied, "no events"),
	}
	code, out, errs := server.gabion(t, "volume", "scrub", "db")
	if code != 0 || !says(out, "is scrubbed") || !says(errs, "unverified blocks", "no events") {
		t.Errorf("exit %d:\n%s%s", code, out, errs)
	}
}

func TestShowIntegrity(t *testing.T) {
	t.Parallel()
	off := aVolume()
	off.Volume.Policy = &metapb.Policy{Checksums: new(bool)}
	for _, c := range []struct {
		volume *metapb.GetVolumeResponse
		state  string
		want   []string
	}{
		{off, "off", []string{"checksums off"}},
		{volumeWith(&metapb.VolumeIntegrity{Complete: true}), "on", []string{"checksums on last scrub none yet"}},
		{volumeWith(&metapb.VolumeIntegrity{Running: &metapb.Scrub{BytesDone: 1, BytesTotal: 4}}), "adding", []string{"checksums being added", "scrub 25% done"}},
		{
			volumeWith(&metapb.VolumeIntegrity{Complete: true, Last: &metapb.Scrub{Partial: true, Checked: 1 << 30, Repaired: 2, Lost: 1, Damaged: []*metapb.ByteRange{{Length: 4096}}}}),
			"on",
			[]string{"(partial): 1GiB checked, 2 blocks repaired, 1 lost, 0 conflicting damaged 4096 bytes at offset 0"},
		},
	} {
		server := &fakeService{get: func(*metapb.GetVolumeRequest) (*metapb.GetVolumeResponse, error) { return c.volume, nil }}
		if _, out, errs := server.gabion(t, "volume", "show", "db"); !says(out, c.want...) {
			t.Errorf("want %q:\n%s%s", c.want, out, errs)
		}
		if _, out, errs := server.gabion(t, "volume", "show", "db", "-o", "json"); !says(out, `"integrity": { "checksums": "`+c.state) {
			t.Errorf("want %q:\n%s%s", c.state, out, errs)
		}
	}
}

func TestDiskListShowsDamage(t *testing.T) {
	t.Parallel()
	server := &fakeService{disks: []*metapb.Disk{{
		Errors: &metapb.DiskErrors{CorruptBlocks: 12, DamagedPages: 2, ReadErrors: 1}, Corruption: &metapb.Corruption{Incidents: []int64{1e9}},
	}}}
	for format, want := range map[string]string{
		"table": " 12/2/1 ",
		"json":  `"corrupt_blocks": 12, "damaged_checksum_pages": 2, "read_errors": 1, "incidents": [ "1970-01-01T00:00:01Z" ]`,
	} {
		if _, out, errs := server.gabion(t, "disk", "list", "-o", format); !says(out, want) {
			t.Errorf("want %q:\n%s%s", want, out, errs)
		}
	}
}
