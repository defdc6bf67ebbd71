package metadata

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"io"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
)

// The format of a metadata backup; see raft/consensus/RECOVERY.md.
const (
	backupMagic  = "GABIONMB"
	backupFormat = 1
	backupPrefix = len(backupMagic) + 4 + 4

	// MaxBackup bounds a metadata backup, in bytes.
	MaxBackup = 1 << 30
)

// BackupHeader says where and when a metadata backup was taken.
type BackupHeader struct {
	Epoch     block.MetadataEpoch `json:"epoch,omitzero"`
	Node      string              `json:"node"`
	CreatedAt time.Time           `json:"created_at"`
	Voters    []string            `json:"voters"`
	Confirmed bool                `json:"confirmed"` // a leader confirmed that the state was current
}

// EncodeBackup writes a state as a metadata backup, without its attachments and join tokens.
func EncodeBackup(w io.Writer, h BackupHeader, v *View) error {
	header, err := json.Marshal(h)
	if err != nil {
		return err
	}
	prefix := binary.BigEndian.AppendUint32([]byte(backupMagic), backupFormat)
	prefix = binary.BigEndian.AppendUint32(prefix, uint32(len(header)))
	digest := sha256.New()
	body := io.MultiWriter(w, digest)
	if _, err := body.Write(append(prefix, header...)); err != nil {
		return err
	}
	if err := Encode(body, withoutTokens(v)); err != nil {
		return err
	}
	_, err = w.Write(digest.Sum(nil))
	return err
}

// withoutTokens returns a state for Encode only: it does not update the sums over the volumes.
func withoutTokens(v *View) *View {
	stripped := *v
	for id, vol := range entries(v.volumes) {
		if len(vol.users()) > 0 {
			detached := vol.annotated()
			detached.attachments, detached.Share = nil, nil
			stripped.volumes = stripped.volumes.Set(id, detached)
		}
	}
	if v.security != nil {
		stripped.security = proto.CloneOf(v.security)
		stripped.security.Tokens = nil
	}
	return &stripped
}

// DecodeBackup verifies and reads a whole metadata backup. It returns ErrFormat for another kind of
// file or a newer version, and ErrCorrupt for a damaged one.
func DecodeBackup(file []byte) (h BackupHeader, _ *View, err error) {
	if len(file) < backupPrefix || !bytes.HasPrefix(file, []byte(backupMagic)) {
		return h, nil, fmt.Errorf("%w: this is not a file of `gabion metadata backup`", block.ErrFormat)
	}
	if format := binary.BigEndian.Uint32(file[len(backupMagic):]); format != backupFormat {
		return h, nil, fmt.Errorf("%w: the metadata backup has format %d, but this binary reads %d: use a newer binary", block.ErrFormat, format, backupFormat)
	}
	body := file[:max(backupPrefix, len(file)-sha256.Size)]
	if sum := sha256.Sum256(body); !bytes.Equal(sum[:], file[len(body):]) {
		return h, nil, fmt.Errorf("%w: the metadata backup is truncated or does not match its checksum: use another copy", block.ErrCorrupt)
	}
	length, rest := uint64(binary.BigEndian.Uint32(body[backupPrefix-4:])), body[backupPrefix:]
	if length > uint64(len(rest)) || json.Unmarshal(rest[:length], &h) != nil {
		return h, nil, fmt.Errorf("%w: the header of the metadata backup is invalid: use another backup", block.ErrCorrupt)
	}
	v, err := Decode(bytes.NewReader(rest[length:]))
	return h, v, err
}
