// Package racklabel reads the rack of a server or a plugin from a label of its Kubernetes Node.
package racklabel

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
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/wait"
)

// Options holds the Kubernetes options of a server or a plugin.
type Options struct {
	ConfigFile   string // "": use the pod's ServiceAccount
	RackLabel    string // key of a Node label; "": use --rack
	RackOptional bool   // start without a rack if the Node lacks that label
}

// Finder reads a node's rack from a label of its Kubernetes Node object.
type Finder struct {
	Options
	Node string
	// CacheFile holds the rack of the previous start. It is the fallback if the label cannot be
	// read, because no volume can be staged, unstaged or served until the rack is known. It is
	// empty after a start without a rack.
	CacheFile    string
	ChangeAdvice string // logged when the rack has changed
	WaitFor      func(string)
	Log          *slog.Logger
}

const (
	rackPollInterval = 5 * time.Second // between attempts to read a missing label
	contactTimeout   = 3 * time.Second // before the cached rack is used
	maxRackPause     = time.Minute     // of Await, which polls for ever in a cluster without racks
)

// Find returns the rack. If there is neither a label nor a cached rack, it returns "" with
// RackOptional. Otherwise it reports why it is waiting and polls until an operator adds the label.
// A Node that cannot be read never counts as unlabelled, unless it was so at the previous start.
func (r *Finder) Find(ctx context.Context) (string, error) {
	api, err := kube.Connect(r.ConfigFile)
	if err != nil {
		return "", fmt.Errorf("--rack-label: %w", err)
	}
	defer api.Close()
	last, known, err := r.cached()
	if err != nil {
		return "", err
	}
	lastLogged := ""
	for {
		rack, err := r.read(ctx, api, known)
		switch {
		case err == nil:
			return rack, r.save(last, rack)
		case ctx.Err() != nil:
			return "", errors.Join(err, context.Cause(ctx))
		case last != "":
			r.Log.Warn("cannot read this node's rack label; using the rack of the previous start", "node", r.Node, "rack", last, "err", err)
			return last, nil
		case known || r.RackOptional && errors.Is(err, block.ErrPrecondition):
			r.Log.Warn("starting without a rack; the label takes effect when it is added", "node", r.Node, "err", err)
			return "", r.store("")
		case err.Error() != lastLogged:
			lastLogged = err.Error()
			r.Log.Warn("waiting for the rack of this node", "node", r.Node, "err", err)
		}
		r.WaitFor("waiting for the rack label: " + lastLogged)
		wait.Sleep(ctx, rackPollInterval)
	}
}

// Await returns the rack once a Node for which Find returned "" has the label. It returns "" if ctx
// ends first.
func (r *Finder) Await(ctx context.Context) string {
	lastLogged := ""
	for pause := time.Second; wait.Sleep(ctx, pause); pause = min(2*pause, maxRackPause) {
		rack, err := r.adopt(ctx)
		if err == nil {
			r.Log.Info("this node now has a rack", "node", r.Node, "rack", rack)
			return rack
		}
		if ctx.Err() == nil && !errors.Is(err, block.ErrPrecondition) && err.Error() != lastLogged {
			lastLogged = err.Error()
			r.Log.Warn("cannot check whether this node has a rack now", "node", r.Node, "err", err)
		}
	}
	return ""
}

// adopt reads and caches the label.
func (r *Finder) adopt(ctx context.Context) (string, error) {
	api, err := kube.Connect(r.ConfigFile)
	if err != nil {
		return "", err
	}
	defer api.Close()
	rack, err := r.read(ctx, api, false)
	if err != nil {
		return "", err
	}
	return rack, r.store(rack)
}

func (r *Finder) read(ctx context.Context, api *kube.Client, known bool) (string, error) {
	if known { // fall back to the cached rack quickly
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, contactTimeout)
		defer cancel()
	}
	rack, err := api.Label(ctx, r.Node, r.RackLabel)
	if err != nil {
		return "", err
	}
	return rack, process.CheckName("label "+r.RackLabel, rack, 128)
}

// cached returns the rack of the previous start, and whether this start may use it.
func (r *Finder) cached() (rack string, known bool, err error) {
	b, err := os.ReadFile(r.CacheFile)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return "", false, fmt.Errorf("%w: reading the saved rack: %w", block.ErrUnavailable, err)
	}
	rack = strings.TrimSpace(string(b))
	return rack, rack != "" || err == nil && r.RackOptional, nil
}

// save caches the rack, and logs a change.
func (r *Finder) save(last, rack string) error {
	if rack == last {
		return nil
	}
	if last != "" {
		r.Log.Warn("this node's rack has changed since the previous start: "+r.ChangeAdvice, "node", r.Node, "rack", rack, "was", last)
	}
	return r.store(rack)
}

func (r *Finder) store(rack string) error {
	err := os.MkdirAll(filepath.Dir(r.CacheFile), 0o700)
	if err == nil {
		err = atomicfile.Write(r.CacheFile, []byte(rack+"\n"))
	}
	if err != nil {
		return fmt.Errorf("%w: saving the rack: %w", block.ErrUnavailable, err)
	}
	return nil
}
