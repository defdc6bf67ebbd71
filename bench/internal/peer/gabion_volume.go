package peer

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/gabion-storage/gabion/test/cluster"
)

type gabionVolume struct {
	cluster   *Gabion
	name      string
	size      int64
	uris      cluster.URIs
	snapshots []string
}

func (v *gabionVolume) cli(ctx context.Context, args ...string) error {
	_, err := v.cluster.Servers[0].CLI(ctx, args...)
	return err
}

// remove also purges the volume, so that its space is free for the next one.
func (v *gabionVolume) remove(ctx context.Context) error {
	return errors.Join(v.cli(ctx, "volume", "delete", v.name), v.cluster.Servers[0].PurgeDeleted(ctx))
}

func (v *gabionVolume) Target() Target {
	if v.cluster.TCP || v.cluster.TLS {
		return v.cluster.target(v.uris.TCP)
	}
	return v.cluster.target(v.uris.Socket)
}

func (v *gabionVolume) Route(_ context.Context, t Transport) (Target, error) {
	servers := v.cluster.Servers
	switch {
	case t == Usual:
		return v.Target(), nil
	case t == TCP:
		return v.cluster.target(v.uris.TCP), nil
	case len(servers) == 1:
		return Target{}, Unsupported("one server cannot relay")
	}
	relay := servers[1]
	if v.cluster.TCP || v.cluster.TLS {
		return v.cluster.target(through(relay, v.uris.TCP)), nil
	}
	return v.cluster.target(fmt.Sprintf("nbd+unix:///%s?socket=%s", v.uris.Export(), relay.Socket)), nil
}

// WriteThrough replaces the volume, because the first release cannot change its durability.
func (v *gabionVolume) WriteThrough(ctx context.Context) error {
	err := errors.Join(v.cli(ctx, "detach", v.name), v.remove(ctx))
	if err == nil {
		v.uris, err = v.cluster.create(ctx, v.name, v.size, "write-through")
	}
	return err
}

func (v *gabionVolume) Snapshot(ctx context.Context, name string) error {
	err := v.cli(ctx, "snapshot", "create", v.name, name)
	if err != nil && strings.Contains(err.Error(), "reflink") {
		return errNoReflink
	}
	if err == nil {
		v.snapshots = append(v.snapshots, name)
	}
	return err
}

func (v *gabionVolume) DeleteSnapshot(ctx context.Context, name string) error {
	v.snapshots = slices.DeleteFunc(v.snapshots, func(s string) bool { return s == name })
	return v.cli(ctx, "snapshot", "delete", name)
}

func (v *gabionVolume) Images() ([]string, error) {
	return []string{filepath.Join(v.cluster.Servers[0].Disks[0], "volumes", v.uris.VolumeID(), "head.img")}, nil
}

// Check fails unless the primary is still the same, and all replicas are in sync.
func (v *gabionVolume) Check(ctx context.Context) error {
	_, metrics, err := v.cluster.Servers[0].Get(ctx, "/metrics")
	if err != nil {
		return err
	}
	for line := range strings.Lines(metrics) {
		series, count, _ := strings.Cut(strings.TrimSpace(line), "} ")
		ours := strings.Contains(series, `"`+v.name+`"`) || strings.Contains(series, v.uris.VolumeID())
		if !ours || !strings.HasPrefix(series, "gabion_volume_members{") || !strings.Contains(series, `state="in"`) {
			continue
		}
		// After a move, the old replica is still listed for a moment.
		if n, _ := strconv.Atoi(count); n < v.cluster.setup.Replicas {
			return fmt.Errorf("volume %s has %s of %d replicas in sync", v.name, count, v.cluster.setup.Replicas)
		}
		return nil
	}
	return fmt.Errorf("volume %s is no longer open on the first server", v.name)
}

// Delete waits for the disks only if the volume is the cluster's last.
func (v *gabionVolume) Delete(ctx context.Context) error {
	err := v.cli(ctx, "detach", v.name)
	for _, name := range slices.Clone(v.snapshots) {
		err = errors.Join(err, v.DeleteSnapshot(ctx, name))
	}
	err = errors.Join(err, v.remove(ctx))
	if v.cluster.volumes.Add(-1) > 0 || err != nil {
		return err
	}
	return waitUntil(ctx, "the servers to remove their images", v.cluster.disksAreEmpty)
}
