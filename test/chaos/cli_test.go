package chaos

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/test/cluster"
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

// commandError is the failure of a command, with the code that scripts are told to rely on.
type commandError struct{ command, code, message string }

func (e *commandError) Error() string {
	return fmt.Sprintf("gabion %s: %s: %s", e.command, e.code, e.message)
}

func hasCode(err error, codes ...string) bool {
	var failure *commandError
	return errors.As(err, &failure) && slices.Contains(codes, failure.code)
}

func (r *run) credentials() cluster.Credentials {
	return cluster.Credentials(filepath.Join(r.dir, "admin.pem"))
}

func (r *run) backupTarget() string { return filepath.Join(r.dir, "backups") }

// gabion runs the CLI once, as an administrator on another machine. It knows all servers, and may
// try the broken one first.
func (r *run) gabion(ctx context.Context, args ...string) (string, error) {
	var addresses []string
	for _, i := range rand.Perm(len(r.nodes)) {
		addresses = append(addresses, r.nodes[i].MetadataAddress())
	}
	cmd := exec.CommandContext(ctx, os.Getenv("GABION_BINARY"), args...)
	cmd.Env = append(os.Environ(), "GABION_SERVER="+strings.Join(addresses, ","),
		"GABION_CREDENTIALS="+string(r.credentials()), "GABION_BACKUP_TARGET="+r.backupTarget(),
		"XDG_CONFIG_HOME="+filepath.Join(r.dir, "config"))
	var out, diagnostics bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &diagnostics
	began := time.Now()
	err := cmd.Run()
	command := strings.Join(args, " ")
	r.note("gabion %s (%.1fs, first server %s) %s", command, time.Since(began).Seconds(), addresses[0], bytes.TrimSpace(diagnostics.Bytes()))
	if err == nil {
		return out.String(), nil
	}
	text := strings.TrimSpace(diagnostics.String())
	var last struct {
		Error struct{ Code, Message string }
	}
	if json.Unmarshal([]byte(text[strings.LastIndexByte(text, '\n')+1:]), &last) != nil {
		return "", fmt.Errorf("gabion %s: %w: %s", command, err, text)
	}
	return "", &commandError{command, last.Error.Code, last.Error.Message}
}

// try runs a command with JSON output. Like a careful script, it repeats the command after the
// errors that the manual calls temporary, and returns any other.
func (r *run) try(args ...string) (out string, err error) {
	ctx, cancel := context.WithTimeout(r.ctx, 2*patience)
	defer cancel()
	args = append([]string{"-o", "json"}, args...)
	for began := time.Now(); ; r.pass(time.Second) {
		out, err = r.gabion(ctx, args...)
		if !hasCode(err, "unavailable", "outcome_unknown", "timeout", "superseded") || time.Since(began) > patience {
			return out, err
		}
	}
}

// do runs a command that must succeed.
func (r *run) do(args ...string) string {
	out, err := r.try(args...)
	r.must(err)
	return out
}

// remove runs a command that deletes something. An earlier attempt may have done so already.
func (r *run) remove(args ...string) {
	if _, err := r.try(args...); !hasCode(err, "not_found") {
		r.must(err)
	}
}

func decode[T any](r *run, out string) (view T) {
	if err := json.Unmarshal([]byte(out), &view); err != nil {
		r.failf("decoding a %T: %w", view, err)
	}
	return view
}

func query[T any](r *run, args ...string) T { return decode[T](r, r.do(args...)) }

func (r *run) show(name string) volumeView { return query[volumeView](r, "volume", "show", name) }

// listAll returns all volumes and snapshots, without their members.
func (r *run) listAll() []volumeView {
	return append(query[[]volumeView](r, "volume", "list"), query[[]volumeView](r, "snapshot", "list")...)
}
