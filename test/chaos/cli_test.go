package chaos

import (
	"context"
	"encoding/json"
	"path/filepath"
	"time"

	"github.com/gabion-storage/gabion/test/chaos/internal/trial"
)

// The parts of the CLI's JSON output that the test reads.
type (
	statusView struct {
		Leader      string
		Voters      []string
		DisksOnline int `json:"disks_online"`
		Causes      []struct{ Kind, Object string }
	}
	diskView struct {
		ID, Path      string
		CorruptBlocks int `json:"corrupt_blocks"`
	}
	volumeView struct {
		ID, Name   string
		Size       int64
		Replicas   int
		CacheEpoch uint64 `json:"cache_epoch"`
		Source     struct {
			VolumeID string `json:"volume_id"`
		}
		Primary struct{ Node string }
		Members []struct {
			DiskID      string `json:"disk_id"`
			Node, State string
		}
	}
	backupView struct {
		ID, State    string
		SnapshotName string `json:"snapshot_name"`
	}
)

func (r *run) backupTarget() string { return filepath.Join(r.Dir, "backups") }

// try runs a command with JSON output. Like a careful script, it repeats the command after the
// errors that the manual calls temporary, and returns any other.
func (r *run) try(args ...string) (out string, err error) {
	ctx, cancel := context.WithTimeout(r.Ctx, 2*timeout)
	defer cancel()
	args = append([]string{"-o", "json"}, args...)
	for began := time.Now(); ; r.Pass(time.Second) {
		out, err = r.Gabion(ctx, args...)
		if !trial.Temporary(err) || time.Since(began) > timeout {
			return out, err
		}
	}
}

// do runs a command that must succeed.
func (r *run) do(args ...string) string {
	out, err := r.try(args...)
	r.Must(err)
	return out
}

// remove runs a command that deletes something. An earlier attempt may have done so already.
func (r *run) remove(args ...string) {
	if _, err := r.try(args...); !trial.HasCode(err, "not_found") {
		r.Must(err)
	}
}

func decode[T any](r *run, out string) (view T) {
	if err := json.Unmarshal([]byte(out), &view); err != nil {
		r.Failf("decoding a %T: %w", view, err)
	}
	return view
}

func query[T any](r *run, args ...string) T { return decode[T](r, r.do(args...)) }

func (r *run) show(name string) volumeView { return query[volumeView](r, "volume", "show", name) }

// listAll returns all volumes and snapshots, without their replicas.
func (r *run) listAll() []volumeView {
	return append(query[[]volumeView](r, "volume", "list"), query[[]volumeView](r, "snapshot", "list")...)
}
