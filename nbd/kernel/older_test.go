package kernel

import (
	"fmt"
	"os"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// The fields are those that every release has written, and then the ones that differ.
func TestStateFilesOfOlderReleases(t *testing.T) {
	const file = `{"version": 1, "Volume": %q, "Attachment": %q, "Epoch": 3, "phase": "connected", "index": 7,
		"token": "secret", "addresses": ["192.0.2.1:10809"], "server": "192.0.2.1:10809", "session": 9,
		"sockets": [
			{"local": "192.0.2.2:40000", "remote": "192.0.2.1:10809", "cookie": 1},
			{"local": "192.0.2.2:40001", "remote": "192.0.2.1:10809", "cookie": 2}
		],
		"connections": 2, "size": 1048576, "block_size": 4096, "flags": 365,
		"timeout": 3000000000, "dead_timeout": 86400000000000%s}`
	id := Identity{block.VolumeID{UUID: block.UUID{1}}, block.AttachmentID{UUID: block.UUID{2}}, 3}
	for release, rest := range map[string]string{
		"0.1.0": ``,
		"0.4.0": `, "bounded": true, "key_limit": 274877906944`,
	} {
		s := state{t.TempDir()}
		testkit.Check(t, os.WriteFile(s.path(id), fmt.Appendf(nil, file, id.Volume, id.Attachment, rest), 0o600))
		r, err := s.load(id)
		testkit.Check(t, err)
		if r.patient() || len(r.Sockets) != 2 || r.Session != 9 || r.Timeout != olderTimeout ||
			r.DeadTimeout != 24*time.Hour || r.KeyLimit != socket.KeyLimit {
			t.Errorf("%s: %+v", release, r)
		}
	}
}
