package cli

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

func (c *canned) ScrubVolume(_ context.Context, r *metapb.ScrubVolumeRequest) (*metapb.ScrubVolumeResponse, error) {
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
		server := &canned{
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

// scrubbingServer scrubs one of four GiB every minute. It has no call that could cancel that.
type scrubbingServer struct {
	metapb.MetadataClient
	began            time.Time
	outage, replaced bool
	conditions       []*metapb.Condition
}

func (s scrubbingServer) GetVolume(context.Context, *metapb.GetVolumeRequest, ...grpc.CallOption) (*metapb.GetVolumeResponse, error) {
	done := int64(time.Since(s.began)/time.Minute) << 30
	scrub := &metapb.Scrub{Id: 2, Offset: done, BytesDone: done, BytesTotal: 4 << 30}
	state := &metapb.VolumeIntegrity{Running: scrub, Last: &metapb.Scrub{Id: 1}}
	switch {
	case s.outage && done == 1<<30:
		return nil, block.ErrUnavailable
	case s.replaced:
		scrub.Id++
	case done == scrub.GetBytesTotal():
		state.Running, state.Last = nil, scrub
	}
	r := volumeWith(state)
	r.Conditions = s.conditions
	return r, nil
}

func TestWaitingForAScrub(t *testing.T) {
	for _, c := range []struct {
		server   scrubbingServer
		terminal bool
		limit    time.Duration
		want     string
	}{
		{scrubbingServer{}, true, time.Hour, "██████░░░░░░  75%  3GiB of 4GiB\r\x1b[K<nil>"},
		{scrubbingServer{}, false, time.Hour, "scrubbing: 2GiB of 4GiB\nscrubbing: 3GiB of 4GiB\n<nil>"},
		{scrubbingServer{outage: true}, false, time.Hour, "waiting: The metadata service does not answer.\nscrubbing: 2GiB"},
		{scrubbingServer{conditions: []*metapb.Condition{{Problem: "P.", Remedy: "R."}}}, false, time.Hour, "0B of 4GiB\nwaiting: P. R.\nscrubbing: 1GiB"},
		{scrubbingServer{replaced: true}, false, time.Hour, "was cancelled"},
		{scrubbingServer{}, false, time.Second, "the scrub continues in the background"},
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), c.limit)
			defer cancel()
			var out strings.Builder
			c.server.began = time.Now()
			w := scrubWatch{scrub: &metapb.Scrub{Id: 2}, display: progress{out: &out, terminal: c.terminal}}
			fmt.Fprint(&out, w.run(ctx, c.server))
			if !strings.Contains(out.String(), c.want) {
				t.Errorf("%q lacks %q", out.String(), c.want)
			}
		})
	}
}

func TestShowIntegrity(t *testing.T) {
	off := aVolume()
	off.Volume.Policy = &metapb.Policy{Checksums: new(bool)}
	for _, c := range []struct {
		volume *metapb.GetVolumeResponse
		state  string
		want   []string
	}{
		{aVolume(), "pending", []string{"checksums off until all servers are upgraded"}},
		{off, "off", []string{"checksums off"}},
		{volumeWith(&metapb.VolumeIntegrity{Complete: true}), "on", []string{"checksums on last scrub none yet"}},
		{volumeWith(&metapb.VolumeIntegrity{Running: &metapb.Scrub{BytesDone: 1, BytesTotal: 4}}), "adding", []string{"checksums being added", "scrub 25% done"}},
		{
			volumeWith(&metapb.VolumeIntegrity{Complete: true, Last: &metapb.Scrub{Partial: true, Checked: 1 << 30, Repaired: 2, Lost: 1, Damaged: []*metapb.ByteRange{{Length: 4096}}}}),
			"on",
			[]string{"(partial): 1GiB checked, 2 blocks repaired, 1 lost, 0 conflicting damaged 4096 bytes at offset 0"},
		},
	} {
		server := &canned{get: func(*metapb.GetVolumeRequest) (*metapb.GetVolumeResponse, error) { return c.volume, nil }}
		if _, out, errs := server.gabion(t, "volume", "show", "db"); !says(out, c.want...) {
			t.Errorf("want %q:\n%s%s", c.want, out, errs)
		}
		if _, out, errs := server.gabion(t, "volume", "show", "db", "-o", "json"); !says(out, `"integrity": { "checksums": "`+c.state) {
			t.Errorf("want %q:\n%s%s", c.state, out, errs)
		}
	}
}

func TestDiskListShowsDamage(t *testing.T) {
	server := &canned{disks: []*metapb.Disk{{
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
