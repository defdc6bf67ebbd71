package controller

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"strings"
	"testing"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/internal/block"
)

// restoringCluster is a cell whose restores are all in one state.
type restoringCluster struct {
	*cluster
	state       Restore
	asked       Backup
	deleteError error
}

func (*restoringCluster) RestoresBackups() {}

func (c *restoringCluster) CreateVolume(ctx context.Context, w Wish) (Volume, error) {
	v, err := c.cluster.CreateVolume(ctx, w)
	c.asked, v.Restore = w.Restore, c.state
	return v, err
}

func (c *restoringCluster) DeleteVolume(ctx context.Context, id block.VolumeID) error {
	if c.deleteError != nil {
		return c.deleteError
	}
	return c.cluster.DeleteVolume(ctx, id)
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
	failed := Restore{Running: true, Problem: "object x is corrupt", Failed: true}
	for _, step := range []struct {
		state       Restore
		deleteError error
		want        error
		says        string
		volumes     int
	}{
		{Restore{Running: true, Percent: 40}, nil, driver.ErrPending, `restoring backup "b1" of target "Vault": 40% done`, 1},
		{Restore{Running: true, Percent: 40, Problem: "no answer"}, nil, driver.ErrPending, "waiting at 40%: no answer", 1},
		{failed, block.ErrInUse, driver.ErrPending, "not deleted yet", 1},
		{failed, nil, block.ErrPrecondition, "was deleted: object x is corrupt", 0},
		{Restore{}, nil, nil, "", 1},
	} {
		service.state, service.deleteError = step.state, step.deleteError
		r, err := c.CreateVolume(t.Context(), restoreRequest(nil))
		if !errors.Is(err, step.want) || !strings.Contains(fmt.Sprint(err), step.says) || (r != nil) != (step.want == nil) || len(service.volumes) != step.volumes {
			t.Errorf("%+v: got %v, %v and %d volumes", step, r, err, len(service.volumes))
		}
	}
	if want := (Backup{Target: "Vault", ID: "b1"}); service.asked != want {
		t.Errorf("the service was asked for %v, want %v", service.asked, want)
	}
}

func TestRefusedRestoresCreateNothing(t *testing.T) {
	cloned, mutable := restoreRequest(nil), restoreRequest(nil)
	cloned.VolumeContentSource = &csispec.VolumeContentSource{}
	mutable.MutableParameters = map[string]string{"restoreBackup": "b2"}
	service := &restoringCluster{cluster: newCluster()}
	for _, c := range []struct {
		service VolumeService
		in      *csispec.CreateVolumeRequest
		want    error
		says    string
	}{
		{service, restoreRequest(map[string]string{"restoreTarget": "-"}), block.ErrInvalid, `needs the parameters "restoreTarget"`},
		{service, restoreRequest(map[string]string{"restore-backup": " "}), block.ErrInvalid, "gabion backup list"},
		{service, restoreRequest(map[string]string{"restoreTarget": "-", "restore-backup": "-"}), block.ErrInvalid, "needs the parameters"},
		{service, restoreRequest(map[string]string{"restoreBackup": "b2"}), block.ErrInvalid, "given twice"},
		{service, restoreRequest(map[string]string{"restoreNamespace": "-"}), block.ErrInvalid, `needs the parameter "restoreNamespace"`},
		{service, restoreRequest(map[string]string{claimNamespaceKey: "-"}), block.ErrInvalid, "--extra-create-metadata"},
		{service, restoreRequest(map[string]string{claimNamespaceKey: "other"}), block.ErrPermission, `only for namespace "shop", not "other"`},
		{service, restoreRequest(map[string]string{"fromBackup": "b1"}), block.ErrInvalid, `did you mean "restoreBackup"?`},
		{service, cloned, block.ErrInvalid, "cannot also have a data source"},
		{service, mutable, block.ErrInvalid, "cannot change on an existing volume"},
		{service.cluster, restoreRequest(nil), block.ErrInvalid, "not supported"},
	} {
		_, err := New(c.service).CreateVolume(t.Context(), c.in)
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
