package controller

import (
	"errors"
	"strings"
	"testing"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/internal/block"
)

func TestCreateChecksMountOptions(t *testing.T) {
	const shared = csispec.VolumeCapability_AccessMode_MULTI_NODE_MULTI_WRITER
	for _, c := range []struct {
		mode              csispec.VolumeCapability_AccessMode_Mode
		fs, flag, refusal string
	}{
		{writer, "ext4", "nodiscard,commit=5", ""},
		{writer, "XFS", "logbsize=256k", ""},
		{writer, "ext4", "logbsize=256k", `"logbsize"`},
		{writer, "ext4", "actimeo=1", `"actimeo"`},
		{shared, "xfs", `actimeo=1,nouuid,context="u:r:t:s0:c1,c2",noac`, ""},
		{shared, "ext4", "nfsvers=4.1", `"nfsvers"`},
		{shared, "ext4", "noac,hard", `"hard"`},
		{shared, "ext4", "nconnect=4", `"nconnect"`},
		{shared, "ext4", "actimeo=1m", `"actimeo"`},
	} {
		t.Run(c.flag, func(t *testing.T) {
			service, capability := newCluster(), mounted("", c.mode)
			capability.GetMount().MountFlags = []string{"noatime", c.flag}
			controller := New(service)
			controller.NFS = true
			_, err := controller.CreateVolume(t.Context(), &csispec.CreateVolumeRequest{
				Name: "v", VolumeCapabilities: caps(capability), Parameters: map[string]string{"fsType": c.fs},
			})
			switch {
			case c.refusal == "" && err == nil:
			case c.refusal == "", !errors.Is(err, block.ErrInvalid), !strings.Contains(err.Error(), "mount flag 2, "+c.refusal):
				t.Errorf("got %v, want the refusal %q", err, c.refusal)
			case strings.Contains(err.Error(), "lookupcache") != (c.mode == shared):
				t.Errorf("only a shared file system has NFS options: %v", err)
			case service.made() != "":
				t.Error("the service was called")
			}
		})
	}
}

func TestOneSharedModePermitsNFSOptions(t *testing.T) {
	list := caps(mounted("", csispec.VolumeCapability_AccessMode_MULTI_NODE_MULTI_WRITER), mounted("", writer))
	for flag, want := range map[string]error{"actimeo=1": nil, "nconnect=4": block.ErrInvalid} {
		for _, c := range list {
			c.GetMount().MountFlags = []string{flag}
		}
		if err := checkMountOptions(list, ""); !errors.Is(err, want) {
			t.Errorf("%s: got %v, want %v", flag, err, want)
		}
	}
}
