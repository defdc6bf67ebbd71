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
	"github.com/gabion-storage/gabion/server/block"
)

// Kube is what a server or a plugin was told of Kubernetes.
type Kube struct {
	ConfigFile string // file; "": the pod's ServiceAccount
	RackLabel  string // of the Node that has its rack; "": --rack has
}

// RackFinder finds out what rack a node is in by a label of its Node object.
type RackFinder struct {
	Kube
	Node string
	// CacheFile is the file with the rack of the last start: while the label cannot be read that one counts, because nobody
	// stages, unstages or serves a volume until the rack is known.
	CacheFile    string
	ChangeAdvice string // what to do when the node is in another rack than before
	WaitFor      func(string)
	Log          *slog.Logger
}

// rackPollInterval is how often a label that is not there is looked for.
const rackPollInterval = 5 * time.Second

// Find returns the rack. It waits for a label that is missing, and says so; an operator adds it, and all goes on.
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
	told := ""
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
		case err.Error() != told:
			told = err.Error()
			r.Log.Warn("waiting for the rack of this node", "node", r.Node, "err", err)
		}
		r.WaitFor("waiting for the rack label: " + told)
		Sleep(ctx, rackPollInterval)
	}
}

func (r *RackFinder) read(ctx context.Context, api *kube.Client, known bool) (string, error) {
	if known { // nobody waits long for what is known
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, ContactTimeout)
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

// save remembers the rack, and tells of a change.
func (r *RackFinder) save(last, rack string) error {
	if rack == last {
		return nil
	}
	if last != "" {
		r.Log.Warn("this node's rack has changed since the previous start: "+r.ChangeAdvice, "node", r.Node, "rack", rack, "was", last)
	}
	err := os.MkdirAll(filepath.Dir(r.CacheFile), 0o700)
	if err == nil {
		err = os.WriteFile(r.CacheFile+".new", []byte(rack+"\n"), 0o600)
	}
	if err == nil {
		err = os.Rename(r.CacheFile+".new", r.CacheFile)
	}
	if err != nil {
		return fmt.Errorf("%w: saving the rack: %w", block.ErrUnavailable, err)
	}
	return nil
}
