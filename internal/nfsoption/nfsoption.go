// Package nfsoption finds the NFS client's options among the mount flags of a shared file system.
// The CSI controller and the node plugin both use it, so that they accept the same flags.
package nfsoption

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
)

const permitted = "noac, lookupcache (all, none or positive), and actimeo, acregmin, acregmax, acdirmin and acdirmax (in seconds)"

var (
	// client matches the options that tune the client's caches. None can weaken a hard mount.
	client = regexp.MustCompile(`^(sync|noac|(actimeo|ac(reg|dir)(min|max))=[0-9]{1,6}|lookupcache=(all|none|pos|positive))$`)
	// word matches one option of a flag. An SELinux label in quotes may contain commas.
	word = regexp.MustCompile(`("[^"]*"?|[^,"])+`)
)

// Split returns the options of one mount flag.
func Split(flag string) []string { return word.FindAllString(flag, -1) }

// Permitted reports whether a user may give the option to the NFS client.
func Permitted(option string) bool { return client.MatchString(option) }

// Without returns the flags, in their positions, without the permitted NFS options. The rest must
// be options of the exported file system.
func Without(flags []string) []string {
	rest := make([]string, len(flags))
	for i, flag := range flags {
		rest[i] = strings.Join(slices.DeleteFunc(Split(flag), Permitted), ",")
	}
	return rest
}

// Explain adds the permitted NFS options to the file system's refusal of an option. It keeps nil.
func Explain(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("the only permitted NFS options are %s; all others go to the exported file system: %w", permitted, err)
}
