package backup

import (
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"regexp"
	"strconv"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
)

const (
	configKey     = "gabion-backup.json"
	recordRoot    = "backups/"
	dataRoot      = "data/"
	markerRoot    = "collecting/"
	lookupRoot    = "lookup/"
	temporaryMark = "~" // between an object's name and the suffix of a directory's temporary file

	startRecord      = "start"
	checkpointRecord = "checkpoint"
	manifestRecord   = "manifest"
	incompleteRecord = "incomplete"
	suspectRecord    = "suspect"
	scrubRecord      = "scrub"
	deletedRecord    = "deleted"
)

// group names the backups of one volume. Only backups of one group share objects. Volumes whose
// groups collide only share a listing.
type group string

func groupOf(volumeID string) group {
	sum := sha256.Sum256([]byte(volumeID))
	return group(hex.EncodeToString(sum[:4]))
}

// IsOfVolume reports whether a backup is of a volume, as far as its id tells.
func IsOfVolume(id, volumeID string) bool {
	return strings.HasPrefix(id, string(groupOf(volumeID))+"-")
}

func (g group) records() string { return recordRoot + string(g) + "/" }
func (g group) summary() string { return g.records() + "summary" }
func (g group) data() string    { return dataRoot + string(g) + "/" }
func (g group) markers() string { return markerRoot + string(g) + "/" }

// owner is the random part of a backup's id. It is in the name of every object that the backup
// writes, so no backup writes an object that was garbage before.
type owner [8]byte

type backupID struct {
	group group
	owner owner
}

var idPattern = regexp.MustCompile(`^[0-9a-f]{8}-[0-9a-f]{16}$`)

func newID(g group) backupID { return backupID{g, owner(randomBytes(len(owner{})))} }

func randomBytes(n int) []byte {
	b := make([]byte, n)
	_, _ = rand.Read(b) // never fails: crypto/rand aborts the process instead
	return b
}

// CheckID returns ErrInvalid unless the text has the form of a backup's id.
func CheckID(text string) error {
	_, err := parseID(text)
	return err
}

func parseID(text string) (backupID, error) {
	if !idPattern.MatchString(text) {
		return backupID{}, fmt.Errorf("%w: %.60q is not a backup id such as 1a2b3c4d-0123456789abcdef; `gabion backup list --target TARGET` shows the ids", block.ErrInvalid, text)
	}
	id := backupID{group: group(text[:8])}
	_, err := hex.Decode(id.owner[:], []byte(text[9:]))
	return id, err
}

func (id backupID) String() string { return fmt.Sprintf("%s-%x", id.group, id.owner) }

func (id backupID) record(kind string) string {
	return fmt.Sprintf("%s%x.%s", id.group.records(), id.owner, kind)
}

// place is a directory of a group's data: a shard's number, or rootPlace.
type place int64

const rootPlace place = -1

func (g group) dir(p place) string {
	if p == rootPlace {
		return g.data() + "root/"
	}
	return fmt.Sprintf("%s%05x/", g.data(), int64(p))
}

func (g group) key(p place, r ref) string { return fmt.Sprintf("%s%x-%x", g.dir(p), r.owner, r.hash) }

var (
	recordPattern = regexp.MustCompile(`^backups/([0-9a-f]{8})/([0-9a-f]{16})\.(start|checkpoint|manifest|incomplete|suspect|scrub|deleted)(~[0-9]+)?$`)
	dataPattern   = regexp.MustCompile(`^data/([0-9a-f]{8})/(root|[0-9a-f]{5})/([0-9a-f]{16})-[0-9a-f]{64}(~[0-9]+)?$`)
)

// name is a parsed key of a record or a data object.
type name struct {
	id        backupID
	record    string // the kind; empty for data
	place     place  // of data
	temporary bool
}

// parseKey reports false for a key that this package does not write. Such objects are left alone.
func parseKey(key string) (name, bool) {
	n := name{temporary: strings.Contains(key, temporaryMark)}
	var err error
	if m := recordPattern.FindStringSubmatch(key); m != nil {
		n.record = m[3]
		n.id, err = parseID(m[1] + "-" + m[2])
		return n, err == nil
	}
	m := dataPattern.FindStringSubmatch(key)
	if m == nil {
		return name{}, false
	}
	n.place = rootPlace
	if shard, err := strconv.ParseInt(m[2], 16, 64); err == nil {
		n.place = place(shard)
	}
	n.id, err = parseID(m[1] + "-" + m[3])
	return n, err == nil
}
