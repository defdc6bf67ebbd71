package doctor

import (
	"compress/gzip"
	"io"
	"io/fs"
	"os"
	"regexp"
	"strings"
)

// host reads a machine's configuration.
type host struct {
	own fs.FS // this process's root, for /proc and /sys
	// root is the root of process 1, for /etc, /boot and /lib/modules. In the node plugin's
	// container, which shares the host's processes, that is the host's root.
	root fs.FS

	config           string // the kernel's build configuration; empty if unknown
	builtIn, modules string // modules.builtin and modules.dep of the running kernel
}

func localHost() *host {
	own, root := os.DirFS("/"), os.DirFS("/proc/1/root")
	if !exists(root, "etc") {
		root = own
	}
	return newHost(own, root)
}

func newHost(own, root fs.FS) *host {
	release := text(own, "proc/sys/kernel/osrelease")
	h := &host{own: own, root: root, config: text(root, "boot/config-"+release)}
	h.builtIn, h.modules = text(root, "lib/modules/"+release+"/modules.builtin"), text(root, "lib/modules/"+release+"/modules.dep")
	if f, err := own.Open("proc/config.gz"); err == nil {
		defer f.Close()
		if z, err := gzip.NewReader(f); err == nil {
			if b, err := io.ReadAll(z); err == nil {
				h.config = string(b)
			}
		}
	}
	return h
}

// text returns a file's trimmed content, or "" if it cannot be read.
func text(dir fs.FS, name string) string {
	b, _ := fs.ReadFile(dir, name)
	return strings.TrimSpace(string(b))
}

func exists(dir fs.FS, name string) bool {
	_, err := fs.Stat(dir, name)
	return err == nil
}

// hasOption reports whether the kernel was built with an option set to y or m.
func (h *host) hasOption(option, value string) bool {
	return strings.Contains("\n"+h.config+"\n", "\n"+option+"="+value+"\n")
}

// availability is the state of a kernel module.
type availability int

const (
	unknown availability = iota
	absent
	loadable
	loaded // or built in
)

// module is a kernel module, and the option that builds it.
type module struct{ name, option string }

// availability finds a module without loading it.
func (h *host) availability(m module) availability {
	// File names have dashes or underscores, and sysfs has underscores.
	file := regexp.MustCompile(`(?m)^[^:\n]*/` + strings.NewReplacer("-", "[-_]", "_", "[-_]").Replace(m.name) + `\.ko`)
	switch {
	case exists(h.own, "sys/module/"+strings.ReplaceAll(m.name, "-", "_")), file.MatchString(h.builtIn), h.hasOption(m.option, "y"):
		return loaded
	case file.MatchString(h.modules), h.modules == "" && h.hasOption(m.option, "m"):
		return loadable
	case h.modules != "", h.config != "":
		return absent
	}
	return unknown
}
