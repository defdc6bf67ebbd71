package trial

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
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/test/cluster"
)

// CommandError is the failure of a command, with the code that scripts are told to rely on.
type CommandError struct{ Command, Code, Message string }

func (e *CommandError) Error() string {
	return fmt.Sprintf("gabion %s: %s: %s", e.Command, e.Code, e.Message)
}

// Temporary reports whether the manual tells scripts to repeat a command after this error.
func Temporary(err error) bool {
	return HasCode(err, "unavailable", "outcome_unknown", "timeout", "superseded")
}

// HasCode reports whether err is a CommandError with one of the codes.
func HasCode(err error, codes ...string) bool {
	var failure *CommandError
	return errors.As(err, &failure) && slices.Contains(codes, failure.Code)
}

// Credentials are those of the administrator.
func (r *Trial) Credentials() cluster.Credentials {
	return cluster.Credentials(filepath.Join(r.Dir, "admin.pem"))
}

// Gabion runs the CLI once, as an administrator on another machine. It knows all servers, and may
// try the broken one first.
func (r *Trial) Gabion(ctx context.Context, args ...string) (string, error) {
	addresses := r.Servers()
	rand.Shuffle(len(addresses), reflect.Swapper(addresses))
	cmd := exec.CommandContext(ctx, os.Getenv("GABION_BINARY"), args...)
	cmd.Env = append(os.Environ(), "GABION_SERVER="+strings.Join(addresses, ","),
		"GABION_CREDENTIALS="+string(r.Credentials()), "XDG_CONFIG_HOME="+filepath.Join(r.Dir, "config"))
	cmd.Env = append(cmd.Env, r.Env...)
	var out, diagnostics bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &diagnostics
	began := time.Now()
	err := cmd.Run()
	command := strings.Join(args, " ")
	r.Note("gabion %s (%.1fs, first server %s) %s", command, time.Since(began).Seconds(), addresses[0], bytes.TrimSpace(diagnostics.Bytes()))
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
	return "", &CommandError{command, last.Error.Code, last.Error.Message}
}

// SaveEvidence stores the cluster's state next to the logs, and returns its status.
func (r *Trial) SaveEvidence(bundleFlags ...string) (status string) {
	if _, err := os.Stat(string(r.Credentials())); err != nil {
		return "the cluster did not start"
	}
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	status, err := r.Gabion(ctx, "status", "--all")
	if err != nil {
		status = err.Error()
	}
	r.Note("%s", status)
	bundle := filepath.Join(r.Dir, "support.tar.gz")
	if _, err := r.Gabion(ctx, append([]string{"support-bundle", bundle, "--timeout=5s"}, bundleFlags...)...); err != nil {
		r.Note("%v", err)
	}
	return status
}
