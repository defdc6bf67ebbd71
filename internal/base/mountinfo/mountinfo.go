// Package mountinfo parses the kernel's mount table, as described in proc_pid_mountinfo(5).
//
// The usual libraries reject the whole table because of one unrelated mount: k8s.io/mount-utils if
// its source is empty, and moby/sys/mountinfo if its line exceeds 64 KiB.
package mountinfo

import (
	"cmp"
	"fmt"
	"os"
	"strings"
)

// Mount is one line of the table. Its paths are unescaped.
type Mount struct {
	ID, Parent   int
	Major, Minor uint32
	Root         string // the path within the file system
	Point        string
	Options      []string
	Type         string
	Source       string // "none" if it is empty
	SuperOptions []string
}

// Read parses a mountinfo file.
func Read(path string) ([]Mount, error) {
	table, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	return Parse(string(table))
}

// Parse returns the mounts of all well-formed lines, and an error if there is any other line.
func Parse(table string) (mounts []Mount, err error) {
	for line := range strings.Lines(table) {
		if m, ok := parseLine(strings.TrimSuffix(line, "\n")); ok {
			mounts = append(mounts, m)
		} else if err == nil {
			err = fmt.Errorf("malformed mountinfo line %.200q", line)
		}
	}
	return mounts, err
}

// escapes decodes the kernel's octal escapes.
var escapes = strings.NewReplacer(`\040`, " ", `\011`, "\t", `\012`, "\n", `\043`, "#", `\134`, `\`)

func parseLine(line string) (m Mount, ok bool) {
	before, after, _ := strings.Cut(line, " - ")
	// A field may be empty, or contain white space that the kernel does not escape.
	mount, super := strings.Split(before, " "), strings.SplitN(after, " ", 3)
	if len(mount) < 6 || len(super) < 3 {
		return Mount{}, false
	}
	m = Mount{
		Root: escapes.Replace(mount[3]), Point: escapes.Replace(mount[4]), Options: splitOptions(mount[5]),
		Type: super[0], Source: cmp.Or(escapes.Replace(super[1]), "none"), SuperOptions: splitOptions(super[2]),
	}
	_, err := fmt.Sscanf(before, "%d %d %d:%d", &m.ID, &m.Parent, &m.Major, &m.Minor)
	return m, err == nil
}

// splitOptions splits a list at the commas outside quotes. An SELinux context may contain some.
func splitOptions(list string) (options []string) {
	start, quoted := 0, false
	for i, c := range list {
		if c == '"' {
			quoted = !quoted
		} else if c == ',' && !quoted {
			options, start = append(options, list[start:i]), i+1
		}
	}
	return append(options, list[start:])
}
