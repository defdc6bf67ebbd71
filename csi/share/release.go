package share

import (
	"context"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
)

// reconnectTimeout is how long a release waits for a device's server. A restarted plugin is still
// reconnecting its devices.
const reconnectTimeout = 2 * time.Second

// release unmounts and detaches a volume that this node may have exported. It retries until ctx
// ends, and calls failed after each attempt. It fails a device that waits for a storage server,
// which would block both the NFS server's end and the unmount.
func release(ctx context.Context, cfg *Config, id block.VolumeID, staging string, failed func(error)) (err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		for worked := time.Now(); wait.Sleep(ctx, checkEvery); {
			if d, err := cfg.Devices.Find(ctx, id); err != nil || d.Condition.State != node.Waiting {
				worked = time.Now()
			} else if time.Since(worked) > reconnectTimeout {
				_ = cfg.Devices.Fail(ctx, id, "its export ended while no server answered") // the unstage reports what matters
			}
		}
	}()
	in := &csispec.NodeUnstageVolumeRequest{VolumeId: id.String(), StagingTargetPath: exportPoint(staging)}
	wait.Until(ctx, checkEvery, func() bool {
		attempt, cancel := context.WithTimeout(ctx, 2*time.Second) // the unstage continues, and the next call joins it
		defer cancel()
		_, err = cfg.Block.NodeUnstageVolume(attempt, in)
		if table, _ := host.Table(); table != nil {
			if _, mounted := table.At(in.StagingTargetPath); !mounted {
				_ = host.Remove(in.StagingTargetPath) // and with it the copies of the mount in other mount namespaces
			}
		}
		if err != nil {
			failed(err)
		}
		return err == nil
	})
	return err
}
