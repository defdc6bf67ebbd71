package controller

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"strings"
	"testing"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// restoringCluster is a cluster whose restores are all in one state.
type restoringCluster struct {
	*cluster
	state, asked *metapb.Load
	deleteError  error
}

func (c *restoringCluster) CreateVolume(ctx context.Context, in *metapb.CreateVolumeRequest, _ ...grpc.CallOption) (*metapb.Volume, error) {
	v, err := c.cluster.CreateVolume(ctx, in)
	if c.asked = in.Load; err == nil {
		v.Load = c.state
	}
	return v, err
}

func (c *restoringCluster) DeleteVolume(ctx context.Context, in *metapb.DeleteVolumeRequest, _ ...grpc.CallOption) (*metapb.DeleteVolumeResponse, error) {
	if c.deleteError != nil {
		return nil, c.deleteError
	}
	return c.cluster.DeleteVolume(ctx, in)
}

// restoreRequest applies changes to the parameters of a valid request. "-" removes one.
func restoreRequest(changes map[string]string) *csispec.CreateVolumeRequest {
	parameters := map[string]string{
		"restoreTarget": " Vault", "restore-backup": "b1", "restoreNamespace": "shop", claimNamespaceKey: "shop", claimNameKey: "data",
	}
	maps.Copy(parameters, changes)
	maps.DeleteFunc(parameters, func(_, value string) bool { return value == "-" })
	return &csispec.CreateVolumeRequest{Name: "v", VolumeCapabilities: caps(raw(writer)), Parameters: parameters}
}

func TestRestoreIsOfferedOnlyWhenFinished(t *testing.T) {
	service := &restoringCluster{cluster: newCluster()}
	c := New(service)
	failed := &metapb.Load{Failure: "object x is corrupt", Permanent: true}
	for _, step := range []struct {
		state       *metapb.Load
		deleteError error
		want        error
		says        string
		volumes     int
	}{
		{&metapb.Load{Offset: 4 * gib}, nil, driver.ErrPending, `restoring backup "b1" of target "Vault": 40% done`, 1},
		{&metapb.Load{Offset: 4 * gib, Failure: "no answer"}, nil, driver.ErrPending, "waiting at 40%: no answer", 1},
		{failed, block.ErrInUse, driver.ErrPending, "not deleted yet", 1},
		{failed, nil, block.ErrPrecondition, "was deleted: object x is corrupt", 0},
		{&metapb.Load{Finished: true}, nil, nil, "", 1},
	} {
		service.state, service.deleteError = step.state, step.deleteError
		r, err := c.CreateVolume(t.Context(), restoreRequest(nil))
		if !errors.Is(err, step.want) || !strings.Contains(fmt.Sprint(err), step.says) || (r != nil) != (step.want == nil) || len(service.volumes) != step.volumes {
			t.Errorf("%+v: got %v, %v and %d volumes", step, r, err, len(service.volumes))
		}
	}
	if want := (&metapb.Load{Target: "Vault", Backup: "b1"}); !proto.Equal(service.asked, want) {
		t.Errorf("the service was asked for %v, want %v", service.asked, want)
	}
}

func TestRefusedRestoresCreateNothing(t *testing.T) {
	cloned, mutable := restoreRequest(nil), restoreRequest(nil)
	cloned.VolumeContentSource = &csispec.VolumeContentSource{}
	mutable.MutableParameters = map[string]string{"restoreBackup": "b2"}
	service := &restoringCluster{cluster: newCluster()}
	for _, c := range []struct {
		in   *csispec.CreateVolumeRequest
		want error
		says string
	}{
		{restoreRequest(map[string]string{"restoreTarget": "-"}), block.ErrInvalid, `needs the parameters "restoreTarget"`},
		{restoreRequest(map[string]string{"restore-backup": " "}), block.ErrInvalid, "gabion backup list"},
		{restoreRequest(map[string]string{"restoreTarget": "-", "restore-backup": "-"}), block.ErrInvalid, "needs the parameters"},
		{restoreRequest(map[string]string{"restoreBackup": "b2"}), block.ErrInvalid, "given twice"},
		{restoreRequest(map[string]string{"restoreNamespace": "-"}), block.ErrInvalid, `needs the parameter "restoreNamespace"`},
		{restoreRequest(map[string]string{claimNamespaceKey: "-"}), block.ErrInvalid, "--extra-create-metadata"},
		{restoreRequest(map[string]string{claimNamespaceKey: "other"}), block.ErrPermission, `only for namespace "shop", not "other"`},
		{restoreRequest(map[string]string{"fromBackup": "b1"}), block.ErrInvalid, `did you mean "restoreBackup"?`},
		{cloned, block.ErrInvalid, "cannot also have a data source"},
		{mutable, block.ErrInvalid, "cannot change on an existing volume"},
	} {
		_, err := New(service).CreateVolume(t.Context(), c.in)
		if calls := service.made(); !errors.Is(err, c.want) || !strings.Contains(err.Error(), c.says) || calls != "" {
			t.Errorf("%v: got %v after the calls %q; want %q", c.in, err, calls, c.says)
		}
	}
}

// Kubernetes schedules no pod for a class without capacity.
func TestRestoringClassHasCapacity(t *testing.T) {
	r, err := New(newCluster()).GetCapacity(t.Context(), &csispec.GetCapacityRequest{Parameters: restoreRequest(nil).Parameters})
	if err != nil || r.GetAvailableCapacity() == 0 {
		t.Errorf("got %v, %v", r, err)
	}
}
