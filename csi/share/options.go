package share

import (
	"cmp"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/internal/nfsoption"
)

// options are a claim's mount options, divided between the NFS mounts and the exporter's.
type options struct {
	attributes int      // MOUNT_ATTR_* of the NFS mount
	client     []string // its KEY or KEY=VALUE
	readOnly   bool     // of the targets
	exporter   []string // the mount flags without all of those, in their positions
}

var attributes = map[string]int{"nosuid": unix.MOUNT_ATTR_NOSUID, "nodev": unix.MOUNT_ATTR_NODEV, "noexec": unix.MOUNT_ATTR_NOEXEC, "nosymfollow": unix.MOUNT_ATTR_NOSYMFOLLOW}

// parseOptions rejects what an ordinary claim with the file system would.
func parseOptions(fsType string, flags []string) (o options, err error) {
	labelled := false
	for _, flag := range flags {
		var kept []string
		for _, word := range nfsoption.Split(flag) {
			if nfsoption.Permitted(word) {
				o.client = append(o.client, word)
				continue
			}
			switch label, isLabel := strings.CutPrefix(word, "context="); {
			case word == "ro":
				o.readOnly = true
			case attributes[word] != 0:
				o.attributes |= attributes[word]
			case !isLabel:
				kept = append(kept, word)
			case !labelled: // the user's label comes before the kubelet's, and takes precedence
				o.client, labelled = append(o.client, "context="+strings.Trim(label, `"`)), true
			}
		}
		o.exporter = append(o.exporter, strings.Join(kept, ","))
	}
	_, err = mount.ParseOptions(cmp.Or(mount.FS(strings.ToLower(strings.TrimSpace(fsType))), mount.Ext4), nfsoption.Without(flags))
	return o, nfsoption.Explain(err)
}
