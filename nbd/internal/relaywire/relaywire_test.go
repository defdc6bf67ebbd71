package relaywire

import (
	"bytes"
	"errors"
	"net/netip"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/nbd/wire"
)

const (
	stream = "0123456789abcdef"
	high   = "\x00\x00\x00\x00\x00\x00\x00" // of a small number
	sample = "\x00\x01" + stream + high + "\x03" + high + "\x02" + high + "\x07"
)

func TestLayout(t *testing.T) {
	want := block.Attempt{Stream: block.UUID([]byte(stream)), Number: 3, Last: block.Served{CacheEpoch: 2, Generation: 7}}
	got, client, err := ParseOption([]byte(sample + "192.0.2.7"))
	if err != nil || got != want || client.String() != "192.0.2.7" {
		t.Errorf("%+v, %v, %v", got, client, err)
	}
}

func TestMalformedOptions(t *testing.T) {
	for data, want := range map[string]string{
		"host":                             "not an IP address",
		sample + "host":                    "not an IP address",
		"\x00":                             "needs 42",
		sample[:41]:                        "needs 42",
		"\x00\x02" + sample[2:]:            "version 2",
		sample[:25] + "\x00" + sample[26:]: "attempt number",
		sample[:41] + "\x00":               "only one",
		sample[:2] + strings.Repeat("\x00", 16) + sample[18:]: "zero stream id",
	} {
		if _, _, err := ParseOption([]byte(data)); !errors.Is(err, block.ErrInvalid) || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v, want %q", data, err, want)
		}
	}
}

func FuzzParseOption(f *testing.F) {
	for _, seed := range []string{"", "192.0.2.7", "fe80::1%eth0", sample, sample + "::1", sample[:20], sample[26:], strings.Repeat("\xff", 16)} {
		f.Add([]byte(seed))
	}
	f.Fuzz(func(t *testing.T, p []byte) {
		if s, err := ParseServed(p); err == nil && !bytes.Equal(wire.Append(nil, s.CacheEpoch, s.Generation), p) {
			t.Fatalf("%+v does not encode as it came", s)
		}
		if c, err := ParseCensus(p); err == nil && (c.WriterAge < 0 || !bytes.Equal(wire.Append(nil, c.Streams, c.WriterAge), p)) {
			t.Fatalf("%+v does not encode as it came", c)
		}
		a, client, err := ParseOption(p)
		if err != nil {
			if !errors.Is(err, block.ErrInvalid) {
				t.Fatal(err)
			}
			return
		}
		rest, ok := bytes.CutPrefix(p, AppendOption(nil, a, ""))
		if want, _ := netip.ParseAddr(string(rest)); !ok || client != want {
			t.Fatalf("%+v and %v do not encode as they came", a, client)
		}
		if _, err := netip.ParseAddr(string(p)); a.Number > 0 && err == nil {
			t.Fatal("an older server would take this attempt for an address")
		}
	})
}
