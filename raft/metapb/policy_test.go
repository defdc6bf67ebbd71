package metapb_test

import (
	"cmp"
	"errors"
	"regexp"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

func defaultPolicy() *metapb.Policy {
	return &metapb.Policy{
		Replicas: 3, Spread: metapb.Policy_RACK, Access: metapb.Policy_CLUSTER,
		Durability: metapb.Policy_FLUSH, OnFull: metapb.Policy_WAIT, BlockSize: 4096,
	}
}

// otherPolicy differs from defaultPolicy in every field.
func otherPolicy() *metapb.Policy {
	return &metapb.Policy{
		Replicas: 2, Spread: metapb.Policy_NODE, Access: metapb.Policy_SAME_RACK,
		Durability: metapb.Policy_WRITE_THROUGH, OnFull: metapb.Policy_ERROR, BlockSize: 512, FsType: "xfs", DiskType: "ssd", Encrypted: true,
		Iops: proto.Uint64(3000), Throughput: proto.Uint64(125 << 20), Checksums: new(false),
	}
}

func TestEveryPolicyFieldHasARow(t *testing.T) {
	rows := map[protoreflect.Name]int{}
	for _, row := range metapb.PolicyParameters() {
		p := &metapb.Policy{}
		if row.Values == nil {
			row.Values = map[string][]string{
				"type": {"nvme"}, "iops": {"unlimited", "3000"}, "throughput": {"unlimited", "125MiB/s"},
				"snapshotSchedule": {"none", "6h"}, "snapshotKeep": {"3"}, "backupSchedule": {"none", "30 2 * * *"}, "backupKeep": {"30"}, "backupTarget": {"offsite"},
				"scheduleGroup": {"none", "shop"}, "backupKeepDaily": {"0", "7"}, "backupKeepWeekly": {"0", "4"}, "backupKeepMonthly": {"0", "12"},
			}[row.Key]
		}
		for _, value := range row.Values {
			if row.Set(p, value); cmp.Or(row.Get(p), row.Unset) != value {
				t.Errorf("%s: %q reads back as %q", row.Name, value, row.Get(p))
			}
		}
		for field := range p.ProtoReflect().Range {
			rows[field.Name()]++
			if enum := field.Enum(); enum != nil && enum.Values().Len()-1 != len(row.Values) {
				t.Errorf("%s: %v does not name every value of %s", row.Name, row.Values, enum.Name())
			}
		}
		if row.Name == "" || row.Key == "" || row.Usage() == "" {
			t.Errorf("the row with values %v needs a name, a key and a help text", row.Values)
		}
	}
	fields := defaultPolicy().ProtoReflect().Descriptor().Fields()
	for i := range fields.Len() {
		if name := fields.Get(i).Name(); rows[name] != 1 {
			t.Errorf("Policy.%s has %d rows in policyTable, want 1", name, rows[name])
		}
	}
}

func TestPolicyDefaults(t *testing.T) {
	single, flushed := defaultPolicy(), defaultPolicy()
	single.Replicas, single.Durability = 1, metapb.Policy_WRITE_THROUGH
	flushed.Replicas = 1
	for name, c := range map[string]struct {
		clusterReplicas uint32
		given, want     *metapb.Policy
	}{
		"no policy":              {3, nil, defaultPolicy()},
		"one replica by default": {1, &metapb.Policy{}, single},
		"one replica by request": {3, &metapb.Policy{Replicas: 1}, single},
		"explicit durability":    {1, &metapb.Policy{Durability: metapb.Policy_FLUSH}, flushed},
		"complete":               {3, otherPolicy(), otherPolicy()},
	} {
		before := proto.CloneOf(c.given)
		got := c.given.WithDefaults(&metapb.InitCluster{DefaultReplicas: c.clusterReplicas})
		if !proto.Equal(got, c.want) || !proto.Equal(c.given, before) {
			t.Errorf("%s: got {%v}, want {%v}; the request is now {%v}", name, got, c.want, c.given)
		}
	}
}

func TestPolicyValidation(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*metapb.Policy)
		want   string // empty: valid
	}{
		"released fields only": {func(*metapb.Policy) {}, ""},
		"most replicas":        {func(p *metapb.Policy) { p.Replicas = placement.MaxReplicas }, ""},
		"too many replicas":    {func(p *metapb.Policy) { p.Replicas = placement.MaxReplicas + 1 }, `replicas must be 1, 2 or 3, not "4"`},
		"unset":                {func(p *metapb.Policy) { p.OnFull = 0 }, "on-full must be wait or error"},
		"block size":           {func(p *metapb.Policy) { p.BlockSize = 1024 }, "block size must be 4096 or 512"},
		"file system":          {func(p *metapb.Policy) { p.FsType = "btrfs" }, "file system must be ext4 or xfs"},
	} {
		p := defaultPolicy()
		c.change(p)
		err := p.Validate()
		if c.want == "" && err != nil || c.want != "" && (!errors.Is(err, block.ErrInvalid) || !strings.Contains(err.Error(), c.want)) {
			t.Errorf("%s: got %v, want %q", name, err, c.want)
		}
	}
	if err := (*metapb.Policy)(nil).Validate(); !errors.Is(err, block.ErrInvalid) {
		t.Errorf("no policy: %v", err)
	}
}

// The value must reach the feature-level check, instead of silently becoming the default.
func TestPolicyKeepsNewerEnumValues(t *testing.T) {
	p := (&metapb.Policy{Spread: 99}).WithDefaults(&metapb.InitCluster{DefaultReplicas: 3})
	if err := p.Validate(); err != nil || p.Spread != 99 || p.Text("spread") != "" {
		t.Errorf("{%v} reads as %q: %v", p, p.Text("spread"), err)
	}
}

func TestPolicyComparison(t *testing.T) {
	check := func(list []metapb.PolicyDifference, want ...string) {
		t.Helper()
		var got []string
		for _, d := range list {
			got = append(got, d.Name+" "+d.Actual+">"+d.Requested)
		}
		if !slices.Equal(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	}
	p := defaultPolicy()
	check(p.Differences(defaultPolicy()))
	check(p.Differences(otherPolicy()), "replicas 3>2", "spread rack>node", "access cluster>rack",
		"durability flush>write-through", "on-full wait>error", "block size 4096>512", "file system >xfs", "disk type >ssd", "encrypted false>true",
		"iops unlimited>3000", "throughput unlimited>125MiB/s", "checksums true>false")
	check(p.CloneConflicts(otherPolicy()), "replicas 3>2", "spread rack>node", "access cluster>rack", "block size 4096>512", "disk type >ssd", "encrypted false>true")
}

func FuzzDiskType(f *testing.F) {
	for _, name := range []string{"", "nvme", "gp3.fast-1_a", "any", "-x", "aBc", "a b", "a\xffb", strings.Repeat("a", 32), strings.Repeat("a", 33)} {
		f.Add(name)
	}
	syntax := regexp.MustCompile(`^([a-z0-9][-_.a-z0-9]{0,31})?$`)
	f.Fuzz(func(t *testing.T, name string) {
		p, valid := defaultPolicy(), syntax.MatchString(name) && name != metapb.AnyDiskType
		p.DiskType = name
		if ofDisk, ofPolicy := metapb.ValidateDiskType(name), p.Validate(); (ofDisk == nil) != valid || (ofPolicy == nil) != valid {
			t.Errorf("%q: %v, %v", name, ofDisk, ofPolicy)
		}
	})
}
