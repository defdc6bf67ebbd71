package share

import (
	"cmp"
	"regexp"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/csi/mount"
)

// options are a claim's mount options, divided between the NFS mounts and the exporter's.
type options struct {
	attributes int      // MOUNT_ATTR_* of the NFS mount
	client     []string // its KEY or KEY=VALUE
	readOnly   bool     // of the targets
	exporter   []string // the mount flags without all of those, in their positions
}

var (
	attributes = map[string]int{"nosuid": unix.MOUNT_ATTR_NOSUID, "nodev": unix.MOUNT_ATTR_NODEV, "noexec": unix.MOUNT_ATTR_NOEXEC, "nosymfollow": unix.MOUNT_ATTR_NOSYMFOLLOW}
	// clientOption matches the options that tune the client's caches. None can weaken a hard mount.
	clientOption = regexp.MustCompile(`^(sync|noac|(actimeo|ac(reg|dir)(min|max))=[0-9]{1,6}|lookupcache=(all|none|pos|positive))$`)
	// optionWord matches one option of a flag. An SELinux label in quotes may contain commas.
	optionWord = regexp.MustCompile(`("[^"]*"?|[^,"])+`)
)

// parseOptions rejects what an ordinary claim with the file system would.
func parseOptions(fsType string, flags []string) (o options, err error) {
	checked, labelled := make([]string, len(flags)), false
	for i, flag := range flags {
		var kept, known []string
		for _, word := range optionWord.FindAllString(flag, -1) {
			if clientOption.MatchString(word) {
				o.client = append(o.client, word)
				continue
			}
			known = append(known, word)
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
		checked[i], o.exporter = strings.Join(known, ","), append(o.exporter, strings.Join(kept, ","))
	}
	_, err = mount.ParseOptions(cmp.Or(mount.FS(strings.ToLower(strings.TrimSpace(fsType))), mount.Ext4), checked)
	return o, err
}
