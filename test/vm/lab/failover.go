package lab

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Code is the gRPC code of a call's outcome.
func Code(err error) codes.Code { return status.Code(err) }

// Grow makes the volume larger in the metadata and on the server.
func (v *Volume) Grow(size int64) {
	v.must("controller expand", func(ctx context.Context) error {
		_, err := v.controller.Controller.ControllerExpandVolume(ctx, &csispec.ControllerExpandVolumeRequest{
			VolumeId: v.ID, CapacityRange: &csispec.CapacityRange{RequiredBytes: size}, VolumeCapability: v.Capability(),
		})
		return err
	})
	v.Size = size
}

// NodeExpand makes device and file system as large as the volume.
func (v *Volume) NodeExpand() { v.must("node expand", v.TryNodeExpand) }

// Total sums a count, such as Threads, over the plugin's process and its worker.
func (p *Plugin) Total(count func(pid int) int) int {
	pid := p.Process().PID()
	worker, err := strconv.Atoi(strings.TrimSpace(p.t.Sh("pgrep", "--parent", strconv.Itoa(pid), "--full", "^gabion-worker")))
	p.t.Check(err, "the plugin's worker")
	return count(pid) + count(worker)
}

// Threads is how many threads a process has.
func Threads(pid int) int {
	all, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*", pid))
	return len(all)
}

// Parked counts a process's threads in uninterruptible sleep.
func Parked(pid int) (n int) {
	all, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/status", pid))
	for _, path := range all {
		if b, err := os.ReadFile(path); err == nil && strings.Contains(string(b), "State:\tD") {
			n++
		}
	}
	return n
}

// Health returns the status and message of each problem that the node reports for the volume.
func (v *Volume) Health() (wrong []string) {
	v.must("health", func(ctx context.Context) (err error) {
		wrong, err = v.TryHealth(ctx)
		return err
	})
	return wrong
}

// TryHealth is like Health, but returns the error.
func (v *Volume) TryHealth(ctx context.Context) (wrong []string, err error) {
	a, err := v.node.NodeClient.NodeGetVolumeHealth(ctx, &csispec.NodeGetVolumeHealthRequest{VolumeId: v.ID, StagingTargetPath: v.Staging()})
	for _, h := range a.GetVolumeHealth().GetHealthStatuses() {
		wrong = append(wrong, fmt.Sprintf("%v: %s: %s", h.GetStatus(), h.GetReason(), h.GetMessage()))
	}
	return wrong, err
}

// Gone records that the volume has been or will be deleted by other means.
func (v *Volume) Gone() { v.ID = "" }
