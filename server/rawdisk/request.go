package rawdisk

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
)

// ErrVacant means that the successor of a disk has yet to arrive.
var ErrVacant = errors.New("no new disk yet")

// Operation is what a server asks of its keeper. See "The keeper" in DESIGN.md.
type Operation string

// The operations.
const (
	Status  Operation = "status"
	Check   Operation = "check"
	Add     Operation = "add"
	Release Operation = "release"
)

// Request is a server's request. The keeper trusts none of it.
type Request struct {
	Operation Operation `json:"operation"`
	Device    string    `json:"device,omitempty"`    // Add; Check, where empty means the place of Old
	Overwrite string    `json:"overwrite,omitempty"` // Add, Check
	Directory string    `json:"directory,omitempty"` // Add, Check, Release: the name of the old mount point
	Old       Hardware  `json:"old,omitzero"`        // Check
	InService []string  `json:"inService,omitempty"` // Check: the names of the mount points of the server's disks
}

// Reply is the result of a Request.
type Reply struct {
	Path     string    `json:"path,omitempty"`     // Add: the mount point; Check: the device to add
	Mounted  []string  `json:"mounted,omitempty"`  // Status: the UUIDs of the working mounts
	Warnings []Warning `json:"warnings,omitempty"` // Status
}

// Warning is a problem that leaves the disks usable for now.
type Warning struct {
	Problem string `json:"problem"`
	Remedy  string `json:"remedy"`
}

// Handle carries out a request. It is safe to repeat.
func (k *Keeper) Handle(ctx context.Context, in Request) (out Reply, err error) {
	if in.Operation == Status {
		return k.status()
	}
	host := *k.Host
	host.Overwrite = append([]string{in.Overwrite}, host.Overwrite...)
	err = host.locked(ctx, func(r *record) (err error) {
		p := k.newPass(&host, r)
		switch in.Operation {
		case Check:
			out.Path, err = k.check(ctx, p, in)
		case Add:
			out.Path, err = k.add(ctx, p, in)
		case Release:
			err = p.release(ctx, in.Directory)
		default:
			err = fmt.Errorf("%w: the disk keeper does not know the operation %.40q: restart it with the server's release", block.ErrUnsupported, in.Operation)
		}
		return err
	})
	return out, err
}

func (k *Keeper) matchesPattern(name string) bool {
	patterns, _ := patternsIn(k.AllowFile)
	return name == filepath.Clean(name) &&
		slices.ContainsFunc(patterns, func(pattern string) bool { ok, _ := filepath.Match(pattern, name); return ok })
}

// allowed returns the listed names, and the existing ones that match a pattern.
func (k *Keeper) allowed() []string {
	return slices.Concat(k.Listed, allowedBy(k.AllowFile))
}

func (k *Keeper) allowsName(name string) bool {
	return k.Host.Unrestricted || slices.Contains(k.Listed, name) || k.matchesPattern(name)
}

// permit returns the configuration's name for a device. The server's could be a link that it changes.
func (k *Keeper) permit(name string) (string, error) {
	if k.allowsName(name) {
		return name, nil
	}
	if d, err := k.Host.lookUp(name); err == nil {
		for _, own := range k.allowed() {
			if k.Host.means(own, d) {
				return own, nil
			}
		}
	}
	return "", k.forbidden(name)
}

func (k *Keeper) forbidden(name string) error {
	ignored := ""
	if _, problems := patternsIn(k.AllowFile); len(problems) > 0 {
		ignored = ". The keeper ignores part of that list: " + strings.Join(problems[:min(len(problems), 3)], "; ")
	}
	return fmt.Errorf("%w: the disk keeper may not format %s: add that name to the chart value server.allowedDevices or, without the chart, to %s. "+
		"That needs no restart%s", block.ErrPrecondition, name, cmp.Or(k.AllowFile, "the keeper's --allow-file"), ignored)
}

// add returns the mount point of the device that has a name now, and formats it if it is blank.
func (k *Keeper) add(ctx context.Context, p *pass, in Request) (string, error) {
	name, err := k.permit(in.Device)
	if err != nil {
		point, _ := p.prepared(in.Device)
		if i := p.record.byDirectory(filepath.Base(point)); i >= 0 {
			f := p.record.FileSystems[i]
			f.Replaces = cmp.Or(in.Directory, f.Replaces)
			return point, p.save(p.record)
		}
		return "", err
	}
	f, err := p.admit(ctx, name, true)
	if err != nil {
		return "", err
	}
	f.Replaces = cmp.Or(in.Directory, f.Replaces)
	delete(p.record.Problems, name)
	delete(p.record.Problems, f.key())
	return p.point(f), p.save(p.record)
}

// check returns the name under which add would accept the successor of a disk.
func (k *Keeper) check(ctx context.Context, p *pass, in Request) (string, error) {
	// A name in by-path stands for a bay. The others in /dev/disk leave with their drive.
	future := cmp.Or(in.Device, in.Old.Device)
	name := future
	if in.Device == "" && strings.Contains(in.Old.Alias, "/by-path/") {
		name, future = in.Old.Alias, in.Old.Alias
	} else if _, err := p.lookUp(in.Old.Alias); in.Device == "" && err == nil {
		name = in.Old.Alias
	}
	// The old disk must not leave for a successor that would be refused.
	expected := k.allowsName(future) || in.Device == "" && k.matchesPattern(in.Old.Alias)
	d, err := p.lookUp(name)
	if errors.Is(err, block.ErrNotFound) {
		err = fmt.Errorf("%w: there is no device %s", ErrVacant, name)
	} else if err == nil {
		err = k.checkDevice(ctx, p, d, in)
	}
	if errors.Is(err, ErrVacant) && !expected {
		err = k.forbidden(future)
	}
	return name, err
}

func (k *Keeper) checkDevice(ctx context.Context, p *pass, d device, in Request) (err error) {
	given := d.path
	d.path, err = k.permit(given)
	for _, f := range p.record.FileSystems {
		if sys, _ := p.mounted(f); sys == d.sys {
			return p.record.checkSuccessor(given, f.directory(), in)
		}
	}
	if err != nil {
		return err
	}
	// A failed drive can be empty, read-only, unreadable, or still held by its file system.
	if d.size() == 0 || d.attribute("ro") != "0" {
		return fmt.Errorf("%w: %s is read-only or has no medium", ErrVacant, given)
	}
	if err := d.checkShape(); err != nil {
		return err
	}
	if d.checkUnused() != nil {
		return fmt.Errorf("%w: %s is in use or cannot be opened", ErrVacant, given)
	}
	s, err := p.superblock(ctx, d)
	switch {
	case err != nil:
	case p.adoptable(s):
		return p.record.checkSuccessor(given, (&fileSystem{UUID: s.uuid}).directory(), in)
	default:
		err = p.checkBlank(ctx, d)
	}
	if _, failing := errors.AsType[unreadable](err); failing || errors.Is(err, block.ErrIO) {
		return fmt.Errorf("%w: %s cannot be read", ErrVacant, given)
	}
	return err
}

// checkSuccessor checks a device that already has the file system of a mount point. A disk in
// service is acceptable only if it was added for the old one, or later under one of its names.
func (r *record) checkSuccessor(device, directory string, in Request) error {
	if directory == in.Directory {
		return fmt.Errorf("%w: %s is still the old disk", ErrVacant, device)
	}
	if !slices.Contains(in.InService, directory) {
		return nil
	}
	old, oldNames := r.byDirectory(in.Directory), []string{in.Old.Device, in.Old.Alias}
	if old >= 0 {
		oldNames = r.FileSystems[old].Names
	}
	if i := r.byDirectory(directory); i >= 0 {
		f, inherited := r.FileSystems[i], func(name string) bool { return slices.Contains(oldNames, name) }
		if f.Replaces == in.Directory || i > old && slices.ContainsFunc(f.Names, inherited) {
			return nil
		}
	}
	return AnotherDisk(device)
}

// AnotherDisk returns the refusal of a successor that the server already uses.
func AnotherDisk(path string) error {
	return fmt.Errorf("%w: %s is another disk of this server: name the new disk as a second argument or, if none will come, remove the old disk",
		block.ErrPrecondition, path)
}

// release unmounts a file system until it is added again. It keeps its names, so that no start
// formats another device in its place.
func (p *pass) release(ctx context.Context, directory string) error {
	i := p.record.byDirectory(directory)
	if i < 0 {
		return nil
	}
	f := p.record.FileSystems[i]
	f.Released, f.Held = true, false
	delete(p.record.Problems, f.key())
	if err := p.save(p.record); err != nil {
		return err
	}
	return p.unmount(ctx, f)
}

const maxAllowFile = 1 << 20

// patternsIn reads an allow file, and describes what it ignores. Nothing caches the result, so that
// a change needs no restart. A missing file allows nothing.
func patternsIn(allowFile string) (patterns, problems []string) {
	content, err := text.ReadBytes(allowFile, maxAllowFile)
	if errors.Is(err, os.ErrNotExist) {
		return nil, nil
	} else if err != nil {
		return nil, []string{err.Error()}
	}
	return parsePatterns(content)
}

var comment = regexp.MustCompile(`(^|\s)#.*`)

func parsePatterns(file []byte) (patterns, problems []string) {
	for i, line := range strings.Split(text.Normalize(file), "\n") {
		if line = strings.TrimSpace(comment.ReplaceAllString(line, "")); line == "" {
			continue
		}
		if problem := checkPattern(line); problem != "" {
			problems = append(problems, fmt.Sprintf("line %d, %.60q, %s", i+1, line, problem))
		} else {
			patterns = append(patterns, strings.ReplaceAll(line, "[!", "[^")) // as in a shell
		}
	}
	return patterns, problems
}

// checkPattern returns why a line cannot mean what its author intended, or "".
func checkPattern(line string) string {
	_, malformed := path.Match(line, "") // unlike filepath.Match, it checks the whole pattern
	switch {
	case strings.ContainsAny(line, `"'`):
		return "has quotes"
	case !filepath.IsAbs(line):
		return "is not an absolute path"
	case strings.ContainsAny(line, "{}") || strings.Contains(line, "[:"):
		return "has braces or a named class, but only *, ? and [...] work"
	case secondName.MatchString(line):
		return "is a list, but each name needs its own line"
	case malformed != nil:
		return "is a malformed pattern"
	}
	return ""
}

var secondName = regexp.MustCompile(`[\s,;]/|[,;]$`)

// allowedBy returns the existing names that match a pattern of an allow file.
func allowedBy(allowFile string) (names []string) {
	patterns, _ := patternsIn(allowFile)
	for _, pattern := range patterns {
		matches, _ := filepath.Glob(pattern) // it is well-formed
		names = append(names, matches...)
	}
	return names
}

// AdoptAllowed records and mounts the Gabion file systems on the devices of an allow file, because
// a new server may have lost its record of them. It formats nothing. Prepare must follow; that
// handles the listed devices, and reports failed mounts and missing privileges.
func (h *Host) AdoptAllowed(ctx context.Context, allowFile string, listed []string) error {
	if !h.ServerIsNew() || !Privileged() {
		return nil
	}
	names := allowedBy(allowFile)
	var devices []device
	for _, name := range names {
		d, err := h.lookUp(name)
		if err == nil && d.checkShape() == nil && !slices.ContainsFunc(listed, func(l string) bool { return h.means(l, d) }) {
			devices = append(devices, d)
		}
	}
	found, err := h.search(ctx, devices)
	if err != nil || len(found) == 0 {
		return err
	}
	if err := os.MkdirAll(h.data, 0o700); err != nil {
		return fmt.Errorf("%w: --data %s: %w", block.ErrIO, h.data, err)
	}
	return h.locked(ctx, func(r *record) error {
		p := h.newPass(r, names)
		for _, s := range found {
			if s.label != labelReady || r.byUUID(s.uuid) != nil {
				continue
			}
			if f, _ := p.adopt(ctx, s.device, s.uuid); f != nil { // nil: another server uses it
				f.Adopted = true
			}
		}
		return h.save(r)
	})
}

// Adopted reports whether AdoptAllowed has found a disk. The server uses it like a listed one.
func (h *Host) Adopted(d Disk) bool {
	r, err := h.load()
	return err == nil && slices.ContainsFunc(r.FileSystems, func(f *fileSystem) bool { return f.Adopted && f.key() == d.UUID })
}
