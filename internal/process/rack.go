package process

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/internal/atomicfile"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/server/block"
)

// Kube holds the Kubernetes options of a server or a plugin.
type Kube struct {
	ConfigFile string // "": use the pod's ServiceAccount
	RackLabel  string // key of a Node label; "": use --rack
}

// RackFinder reads a node's rack from a label of its Kubernetes Node object.
type RackFinder struct {
	Kube
	Node string
	// CacheFile holds the rack of the previous start. It is the fallback if the label cannot be
	// read, because no volume can be staged, unstaged or served until the rack is known.
	CacheFile    string
	ChangeAdvice string // logged when the rack has changed
	WaitFor      func(string)
	Log          *slog.Logger
}

const (
	rackPollInterval = 5 * time.Second // between attempts to read a missing label
	contactTimeout   = 3 * time.Second // before the cached rack is used
)

// Find returns the rack. If there is neither a label nor a cached rack, it reports why it is
// waiting and polls until an operator adds the label.
func (r *RackFinder) Find(ctx context.Context) (string, error) {
	api, err := kube.Connect(r.ConfigFile)
	if err != nil {
		return "", fmt.Errorf("--rack-label: %w", err)
	}
	defer api.Close()
	last, err := r.cached()
	if err != nil {
		return "", err
	}
	lastLogged := ""
	for {
		rack, err := r.read(ctx, api, last != "")
		switch {
		case err == nil:
			return rack, r.save(last, rack)
		case ctx.Err() != nil:
			return "", errors.Join(err, context.Cause(ctx))
		case last != "":
			r.Log.Warn("cannot read this node's rack label; using the rack of the previous start", "node", r.Node, "rack", last, "err", err)
			return last, nil
		case err.Error() != lastLogged:
			lastLogged = err.Error()
			r.Log.Warn("waiting for the rack of this node", "node", r.Node, "err", err)
		}
		r.WaitFor("waiting for the rack label: " + lastLogged)
		wait.Sleep(ctx, rackPollInterval)
	}
}

func (r *RackFinder) read(ctx context.Context, api *kube.Client, known bool) (string, error) {
	if known { // fall back to the cached rack quickly
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, contactTimeout)
		defer cancel()
	}
	rack, err := api.Label(ctx, r.Node, r.RackLabel)
	if err != nil {
		return "", err
	}
	return rack, checkName("label "+r.RackLabel, rack, 128)
}

func (r *RackFinder) cached() (string, error) {
	b, err := os.ReadFile(r.CacheFile)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return "", fmt.Errorf("%w: reading the saved rack: %w", block.ErrUnavailable, err)
	}
	return strings.TrimSpace(string(b)), nil
}

// save caches the rack, and logs a change.
func (r *RackFinder) save(last, rack string) error {
	if rack == last {
		return nil
	}
	if last != "" {
		r.Log.Warn("this node's rack has changed since the previous start: "+r.ChangeAdvice, "node", r.Node, "rack", rack, "was", last)
	}
	err := os.MkdirAll(filepath.Dir(r.CacheFile), 0o700)
	if err == nil {
		err = atomicfile.Write(r.CacheFile, []byte(rack+"\n"))
	}
	if err != nil {
		return fmt.Errorf("%w: saving the rack: %w", block.ErrUnavailable, err)
	}
	return nil
}
