package kernel

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/atomicfile"
	"github.com/gabion-storage/gabion/internal/block"
)

const (
	recordVersion = 1
	recordSuffix  = ".json"
	maxRecord     = 64 << 10
)

// phase is the step a device was at when its record was written; see DESIGN.md.
type phase string

const (
	phaseConnecting phase = "connecting"
	phaseConnected  phase = "connected"
	phaseMoving     phase = "moving"
	phaseEnding     phase = "ending"
)

// record is a device's saved state, which allows reconnecting without the metadata service. Kernel
// state takes precedence over it.
type record struct {
	Version int `json:"version"`
	Identity
	Phase   phase  `json:"phase"`
	Index   int    `json:"index"`
	Refused string `json:"refused,omitempty"` // why it failed permanently
	// Other timeouts than the usual ones may still be in effect; see shortenTimeouts.
	ShortTimeout bool `json:"hasty,omitempty"`
	Slow         bool `json:"slow,omitempty"` // the device lacks the short timer on purpose

	Cluster   block.ClusterID `json:"cluster,omitzero"` // zero until the metadata service has answered
	Token     Token           `json:"token"`
	Addresses []string        `json:"addresses"`
	Server    string          `json:"server"` // the one of Addresses that has the session
	// Server was not the primary when it accepted the session. It relays it, or has taken over.
	Indirect bool `json:"indirect,omitempty"`

	Session block.SessionNumber `json:"session"` // the newest that may have been used
	Sockets []SocketID          `json:"sockets"` // a superset of the driver's sockets

	TLS bool `json:"tls,omitempty"` // the last sockets used TLS; it stays set when they are gone
	// With TLS, the bytes that were read from each of Sockets before the driver got it.
	Negotiated []uint64 `json:"negotiated,omitempty"`
	// No send on Sockets blocks; see "Signals" in DESIGN.md.
	Guarded bool `json:"guarded,omitempty"`

	Connections int           `json:"connections"` // 1, except on a device of an older release
	Size        int64         `json:"size"`
	BlockSize   int64         `json:"block_size"`
	Flags       uint16        `json:"flags"`   // as the server gave them; 0: not known
	Timeout     time.Duration `json:"timeout"` // see olderTimeout
	DeadTimeout time.Duration `json:"dead_timeout"`
	KeyLimit    uint64        `json:"key_limit"`
}

func (r *record) path() string { return devicePath(r.Index) }

// state is a directory of records. Other files, such as the temporary file of an interrupted save,
// are ignored.
type state struct{ dir string }

func (s state) path(i Identity) string {
	return filepath.Join(s.dir, fmt.Sprintf("%s_%s_%d%s", i.Volume, i.Attachment, i.Epoch, recordSuffix))
}

// save replaces the record. It is on the disk when save returns.
func (s state) save(r *record) error {
	p, err := json.MarshalIndent(r, "", "\t")
	if err == nil {
		err = atomicfile.Write(s.path(r.Identity), p)
	}
	if err != nil {
		return fmt.Errorf("%w: saving the state of volume %s: %w", block.ErrUnavailable, r.Volume, err)
	}
	return nil
}

// load returns nil for a missing record, and an error for a damaged one.
func (s state) load(i Identity) (*record, error) {
	f, err := os.Open(s.path(i))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %w", block.ErrUnavailable, err)
	}
	defer f.Close()
	p, err := io.ReadAll(io.LimitReader(f, maxRecord))
	r := olderDefaults()
	if err == nil {
		err = json.Unmarshal(p, r)
	}
	if err == nil && (r.Version != recordVersion || r.Identity != i || r.Connections < 1) {
		err = errors.New("the file has another version or belongs to another device")
	}
	if err != nil {
		return nil, fmt.Errorf("%w: the state of volume %s: %w", block.ErrCorrupt, i.Volume, err)
	}
	return r, nil
}

func (s state) remove(i Identity) error {
	if err := atomicfile.Remove(s.path(i)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("%w: %w", block.ErrUnavailable, err)
	}
	return nil
}

// of returns a volume's records, skipping unreadable ones.
func (s state) of(id block.VolumeID) ([]*record, error) {
	kept, err := s.list(id.String())
	if err != nil {
		return nil, err
	}
	var all []*record
	for _, i := range kept {
		if r, err := s.load(i); err == nil && r != nil {
			all = append(all, r)
		}
	}
	return all, nil
}

// list returns the identities of the records whose file name begins with prefix.
func (s state) list(prefix string) ([]Identity, error) {
	entries, err := os.ReadDir(s.dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("%w: %w", block.ErrUnavailable, err)
	}
	var found []Identity
	for _, e := range entries {
		if !strings.HasPrefix(e.Name(), prefix) {
			continue
		}
		name, ok := strings.CutSuffix(e.Name(), recordSuffix)
		if i, ours := ParseBackend(backendPrefix + strings.ReplaceAll(name, "_", "/")); ok && ours {
			found = append(found, i)
		}
	}
	return found, nil
}
