package metapb_test

import (
	"cmp"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/raft/metapb"
)

func parameter(key string) metapb.PolicyParameter {
	rows := metapb.PolicyParameters()
	return rows[slices.IndexFunc(rows, func(r metapb.PolicyParameter) bool { return r.Key == key })]
}

func TestRateLimitValues(t *testing.T) {
	for _, c := range []struct {
		key, text, shown string
		want             uint64
	}{
		{"iops", "3000", "3000", 3000},
		{"iops", "100", "100", 100},
		{"iops", "0", "unlimited", 0},
		{"iops", "Unlimited", "unlimited", 0},
		{"throughput", "125", "125MiB/s", 125 << 20},
		{"throughput", "5", "5MiB/s", 5 << 20},
		{"throughput", "125Mi", "125MiB/s", 125 << 20},
		{"throughput", "125 mib/s", "125MiB/s", 125 << 20},
		{"throughput", "200M", "200MB/s", 200e6},
		{"throughput", "1.5GiB/s", "1536MiB/s", 1536 << 20},
		{"throughput", "1024", "1GiB/s", 1 << 30},
		{"throughput", "7.5", "7680KiB/s", 7680 << 10},
		{"throughput", "5.1", "5347738B/s", 5347738},
		{"throughput", "0", "unlimited", 0},
	} {
		row, p := parameter(c.key), &metapb.Policy{}
		row.Set(p, c.text)
		if got := p.GetIops() + p.GetThroughput(); !row.Accepts(c.text) || got != c.want || row.Get(p) != c.shown {
			t.Errorf("%s %q: accepted %t as %d, shown as %q; want %d, %q", c.key, c.text, row.Accepts(c.text), got, row.Get(p), c.want, c.shown)
		}
	}
}

func TestRateLimitRefusals(t *testing.T) {
	for key, texts := range map[string][]string{
		"iops":       {"", "99", "-1", "3k", "3,000", "1e4", "100000001", "any", "99999999999999999999"},
		"throughput": {"", "4.9", "5MB", "-5", "fast", "100Mbit/s", "100Mbps", "2TiB", "131072000", "0.000001", "99999999999999999999T"},
	} {
		for _, text := range texts {
			if parameter(key).Accepts(text) {
				t.Errorf("%s %q is accepted", key, text)
			}
		}
	}
	p := defaultPolicy()
	p.Iops = proto.Uint64(metapb.MinIOPS - 1)
	if p.Validate() == nil {
		t.Errorf("{%v} is valid", p)
	}
}

// A cluster below the feature level of rate limits must accept a volume that asks for none.
func TestRemovedLimitsAreNotStored(t *testing.T) {
	p := (&metapb.Policy{Iops: proto.Uint64(0), Throughput: proto.Uint64(0)}).WithDefaults(&metapb.InitCluster{DefaultReplicas: 3})
	if !proto.Equal(p, defaultPolicy()) {
		t.Errorf("got {%v}", p)
	}
}

// FuzzRateLimit checks that an accepted text gives a valid policy, and is shown without loss.
func FuzzRateLimit(f *testing.F) {
	for _, text := range []string{"3000", "unlimited", "125 MiB/s", "1.5g", "5.000000000001", "18446744073709551616b"} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		for _, row := range []metapb.PolicyParameter{parameter("iops"), parameter("throughput")} {
			if !row.Accepts(text) {
				continue
			}
			p, again := defaultPolicy(), defaultPolicy()
			row.Set(p, text)
			row.Set(again, cmp.Or(row.Get(p), "missing"))
			if err := p.Validate(); err != nil || !proto.Equal(p, again) {
				t.Errorf("%s %q gives {%v}, which reads back as {%v}: %v", row.Key, text, p, again, err)
			}
		}
	})
}
