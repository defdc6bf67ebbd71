package controller

import (
	"cmp"
	"errors"
	"fmt"
	"strings"
	"testing"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestParameters(t *testing.T) {
	for _, c := range []struct {
		given map[string]string
		want  parameters
		says  string // of the refusal
	}{
		{nil, parameters{}, ""},
		{map[string]string{"replicas": "2", "spread": "node", "access": "rack", "durability": "write-through", "on-full": "error", "blockSize": "512", driver.FSTypeKey: "xfs"},
			parameters{policy: &metapb.Policy{Replicas: 2, Spread: metapb.Policy_NODE, Access: metapb.Policy_SAME_RACK, Durability: metapb.Policy_WRITE_THROUGH, OnFull: metapb.Policy_ERROR, BlockSize: 512}, fsType: "xfs"}, ""},
		{map[string]string{"replicas": "3", "spread": "rack", "access": "cluster", "durability": "flush", "on-full": "wait", "blockSize": "4096", driver.FSTypeKey: "ext4"},
			parameters{policy: &metapb.Policy{Replicas: 3, Spread: metapb.Policy_RACK, Access: metapb.Policy_CLUSTER, Durability: metapb.Policy_FLUSH, OnFull: metapb.Policy_WAIT, BlockSize: 4096}, fsType: "ext4"}, ""},
		{map[string]string{"csi.storage.k8s.io/pvc/name": "x", "csi.storage.k8s.io/pvc/namespace": "y", "csi.storage.k8s.io/pv/name": "z"}, parameters{}, ""},
		{map[string]string{"csi.storage.k8s.io/node-stage-secret-name": "x", "csi.storage.k8s.io/node-stage-secret-namespace": "y"}, parameters{}, ""},
		{map[string]string{"csi.storage.k8s.io/pvc/names": "x"}, parameters{}, "is unknown; the valid parameters are access, "},
		{map[string]string{"": ""}, parameters{}, `"" is unknown`},
		{map[string]string{"replicas": "4"}, parameters{}, `"replicas" is "4"; it must be 1, 2 or 3`},
		{map[string]string{"replicas": "0"}, parameters{}, "it must be 1, 2 or 3"},
		{map[string]string{"replicas": "+1"}, parameters{}, "it must be 1, 2 or 3"},
		{map[string]string{"replicas": ""}, parameters{}, "it must be 1, 2 or 3"},
		{map[string]string{"replicas": strings.Repeat("9", 1000)}, parameters{}, "it must be 1, 2 or 3"},
		{map[string]string{"blockSize": "1024"}, parameters{}, "it must be 4096 or 512"},
		{map[string]string{"on-full": "block"}, parameters{}, "it must be wait or error"},
		{map[string]string{driver.FSTypeKey: "btrfs"}, parameters{}, "it must be ext4 or xfs"},
		{map[string]string{"type": "gp3", "iops": "3000", "throughput": "125", "encrypted": "true", "fsType": "ext4"},
			parameters{policy: &metapb.Policy{DiskType: "gp3", Iops: proto.Uint64(3000), Throughput: proto.Uint64(125 << 20), Encrypted: true}, fsType: "ext4"}, ""},
		{map[string]string{"Type": "ANY", "iops": "unlimited", "throughput": "0", "encrypted": "False"}, parameters{}, ""},
		{map[string]string{" Replicas": "2 ", "ACCESS": "Rack", "onFull": "ERROR", "block-size": "\t512", "FSTYPE": " XFS", "type": "NVMe"},
			parameters{policy: &metapb.Policy{Replicas: 2, Access: metapb.Policy_SAME_RACK, OnFull: metapb.Policy_ERROR, BlockSize: 512, DiskType: "nvme"}, fsType: "xfs"}, ""},
		{map[string]string{"on-full": "error", "onFull": "Error", "throughput": "1024", "Throughput": "1GiB/s"},
			parameters{policy: &metapb.Policy{OnFull: metapb.Policy_ERROR, Throughput: proto.Uint64(1 << 30)}}, ""},
		{map[string]string{"on-full": "wait", "onFull": "error"}, parameters{}, `"on-full" and "onFull" are the same setting, but one is wait and the other error`},
		{map[string]string{"fsType": "xfs", driver.FSTypeKey: "ext4"}, parameters{}, "are the same setting"},
		{map[string]string{"type": "any", "Type": "ssd"}, parameters{}, "are the same setting"},
		{map[string]string{"iops": "99"}, parameters{}, "it must be a whole number from 100"},
		{map[string]string{"checksums": "False"}, parameters{policy: &metapb.Policy{Checksums: new(false)}}, ""},
		{map[string]string{"checksums": "crc32"}, parameters{}, "it must be true or false"},
		{map[string]string{"throughput": "4"}, parameters{}, "it must be a rate from 5MiB/s"},
		{map[string]string{"kmskeyid": " Team-A.volumes"}, parameters{policy: &metapb.Policy{Encrypted: true}, kmsKeyID: "Team-A.volumes"}, ""},
		{map[string]string{"kmsKeyId": "k", "encrypted": "False"}, parameters{}, `"kmsKeyId" encrypts the volume, but "encrypted" is false`},
		{map[string]string{"kmsKeyId": "arn:aws:kms:eu-west-1:1:key/k"}, parameters{}, "it must be the name of a Vault or OpenBao transit key"},
		{map[string]string{"kmsKeyId": ""}, parameters{}, "it must be the name of a Vault or OpenBao transit key"},
		{map[string]string{"CSI.storage.k8s.io/node-stage-secret-name": "x"}, parameters{}, "is unknown"}, // the sidecar would ignore it
		{map[string]string{"zone": "1", "a": "1", "replicas": "4"}, parameters{},
			`"a" is unknown; parameter "replicas" is "4"; it must be 1, 2 or 3; parameter "zone" is unknown; the valid`},
	} {
		got, err := parse(c.given, nil)
		if c.says == "" && (err != nil || !proto.Equal(got.policy, cmp.Or(c.want.policy, &metapb.Policy{})) || got.fsType != c.want.fsType || got.kmsKeyID != c.want.kmsKeyID) {
			t.Errorf("%v: %v, %v", c.given, got, err)
		}
		if c.says != "" && (!errors.Is(err, block.ErrInvalid) || !strings.Contains(err.Error(), c.says) || len(err.Error()) > 700) {
			t.Errorf("%v: %v", c.given, err)
		}
	}
}

func TestUsualSpellings(t *testing.T) {
	s, err := storageClass.read(map[string]string{"snapshotSchedule": "0 2 * * 7", "iops": "5k", "encrypted": "yes"})
	if err != nil || s["snapshotSchedule"] != "0 2 * * 0" || s["iops"] != "5000" || s["encrypted"] != "true" {
		t.Errorf("got %v and %v", s, err)
	}
}

func TestSuggestions(t *testing.T) {
	for key, want := range map[string]string{
		"replica": "replicas", "Replcias": "replicas", "througput": "throughput", "iosp": "iops", "encrypt": "encrypted",
		"numberOfReplicas": "replicas", "linstor.csi.linbit.com/placementCount": "replicas", "iopsPerGB": "iops",
		"encryptionKMSID": "kmsKeyId", "kmsKey": "kmsKeyId",
		"zone": "", "pool": "", "id": "", "": "", strings.Repeat("replicas", 1000): "",
	} {
		_, err := parse(map[string]string{key: "1"}, nil)
		_, hint, _ := strings.Cut(fmt.Sprint(err), "did you mean ")
		if !errors.Is(err, block.ErrInvalid) || (hint == "") != (want == "") || want != "" && !strings.HasPrefix(hint, `"`+want+`"?`) {
			t.Errorf("%.40q: want the suggestion %q: %v", key, want, err)
		}
	}
	for foreign, key := range foreignKeys {
		if _, ok := known[fold(key)]; !ok && restoreKey(key) == "" || fold(foreign) != foreign {
			t.Errorf("%q suggests %q, and can never match or be followed", foreign, key)
		}
	}
}

func TestRefusalIsBounded(t *testing.T) {
	given := map[string]string{}
	for i := range 512 {
		given[fmt.Sprint(i, strings.Repeat("k", 300))] = "v"
	}
	if _, err := parse(given, nil); err == nil || len(err.Error()) > 4096 || !strings.Contains(err.Error(), "480 more parameters") {
		t.Error(err)
	}
}

func TestMutableParametersTakePrecedence(t *testing.T) {
	got, err := parse(
		map[string]string{"replicas": "3", "iops": "3000", "throughput": "125", "type": "ssd"},
		map[string]string{"Replicas": "2", "iops": "unlimited", "type": "any"})
	if want := (&metapb.Policy{Replicas: 2, Throughput: proto.Uint64(125 << 20)}); err != nil || !proto.Equal(got.policy, want) {
		t.Errorf("got %+v, want %+v: %v", got.policy, want, err)
	}
	_, err = parse(map[string]string{"zone": "a"}, map[string]string{"encrypted": "true", "kmsKeyId": "k"})
	for _, says := range []string{`"kmsKeyId" cannot change`, `"zone" is unknown`, "in the VolumeAttributesClass", `"encrypted" cannot change`} {
		if !errors.Is(err, block.ErrInvalid) || !strings.Contains(err.Error(), says) {
			t.Errorf("%q is not in: %v", says, err)
		}
	}
}

// external-provisioner copies fsType into the capability as the user typed it.
func TestFSTypeAsTyped(t *testing.T) {
	w, err := new(Controller).parseOrder(&csispec.CreateVolumeRequest{
		Name: "v", VolumeCapabilities: caps(mounted("XFS ", writer)), Parameters: map[string]string{"fsType": "XFS "},
		CapacityRange: &csispec.CapacityRange{RequiredBytes: 1},
	})
	if err != nil || w.Policy.FsType != "xfs" || w.Size != minXFS {
		t.Errorf("%+v, %v", w, err)
	}
}

// FuzzParameters checks that accepted parameters make a valid policy, which then satisfies them.
func FuzzParameters(f *testing.F) {
	f.Add("onFull", " Error", "on-full", "error")
	f.Add("throughput", "1.5g", "TYPE", "any")
	f.Add("kmsKeyId", "volumes", "encrypted", "true")
	f.Add("replcias", "3", "a/b", "\xff")
	f.Fuzz(func(t *testing.T, key1, value1, key2, value2 string) {
		s, err := storageClass.read(map[string]string{key1: value1, key2: value2})
		if err != nil {
			if !errors.Is(err, block.ErrInvalid) {
				t.Error(err)
			}
			return
		}
		policy := s.policy().WithDefaults(&metapb.InitCluster{DefaultReplicas: 3})
		if err, unmet := policy.Validate(), s.unmetBy(policy); err != nil || unmet != "" {
			t.Errorf("%v gives {%v}: %v %s", s, policy, err, unmet)
		}
	})
}

func TestCaseOfValuesDoesNotMatter(t *testing.T) {
	got, err := storageClass.read(map[string]string{"locality": "Consumer", "scheduleGroup": "Orders"})
	if err != nil || got["locality"] != "consumer" || got["scheduleGroup"] != "orders" {
		t.Errorf("got %v, %v", got, err)
	}
	if _, err := storageClass.read(map[string]string{"backupSchedule": "1M"}); err == nil {
		t.Error("a schedule that may mean months was accepted")
	}
}
