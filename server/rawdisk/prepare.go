package rawdisk

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/fsfeature"
	"github.com/gabion-storage/gabion/internal/tool"
)

// pass is one run over a locked record.
type pass struct {
	*Host
	record    *record
	listed    []string            // by the operator; never taken from the record
	sightings map[bool][]sighting // of loop devices, and of the others; nil until they are needed
	resident  bool                // in a keeper, which reads no unrelated device: a dead one would hold its child for ever
}

func (h *Host) newPass(r *record, listed []string) *pass {
	return &pass{Host: h, record: r, listed: listed, sightings: map[bool][]sighting{}}
}

// lists reports whether a listed name means a device that matches.
func (p *pass) lists(matches func(device) bool) bool {
	return slices.ContainsFunc(p.listed, func(name string) bool { d, err := p.lookUp(name); return err == nil && matches(d) })
}

func (p *pass) isListed(d device) bool { return p.lists(func(l device) bool { return l.sys == d.sys }) }

func (p *pass) sighted(ctx context.Context, loop bool) (list []sighting, err error) {
	if loop && !p.Unrestricted && !p.lists(device.isLoop) {
		return nil, nil // the record alone must not lead to a volume's loop device
	}
	list, ok := p.sightings[loop]
	if !ok {
		devices := slices.DeleteFunc(p.candidates(loop), func(d device) bool { return p.resident && !p.concerns(d) })
		if list, err = p.search(ctx, devices); err == nil {
			p.sightings[loop] = list
		}
	}
	return list, err
}

// concerns reports whether a device is listed, or has the name or hardware of a file system in use.
func (p *pass) concerns(d device) bool {
	pin, named := d.pin(), func(name string) bool { return p.means(name, d) }
	return p.isListed(d) || slices.ContainsFunc(p.record.FileSystems, func(f *fileSystem) bool {
		return (f.wanted() || f.State == formatting) && (sameHardware(f.Pin, pin) || slices.ContainsFunc(f.Names, named))
	})
}

// locate returns the only device that has a file system. ErrNotFound means that none has.
func (p *pass) locate(ctx context.Context, f *fileSystem) (sighting, error) {
	all, err := p.sighted(ctx, f.Loop)
	if err != nil {
		return sighting{}, err
	}
	var found sighting
	var paths []string
	for _, s := range all {
		if s.uuid == f.UUID {
			found, paths = s, append(paths, s.path)
		}
	}
	switch name := f.Names[0]; len(paths) {
	case 0:
		return found, fmt.Errorf("%w: no readable device has the file system %s, which was listed as %s. No other device is formatted in its place: "+
			"%s", block.ErrNotFound, f.UUID, name, p.missingAdvice(name))
	case 1:
		return found, nil
	default:
		return found, fmt.Errorf("%w: the file system %s, which was listed as %s, is on %s, so none is mounted: "+
			"disconnect the copies, or set up multipath if they are one disk", block.ErrPrecondition, f.UUID, name, strings.Join(paths, " and "))
	}
}

// missingAdvice leaves the command for a cluster's disk to the status, which knows the node.
func (h *Host) missingAdvice(name string) string {
	if h.ServerIsNew() {
		return "reconnect the disk or, if it is gone, run " + h.ForgetCommand(name) + " on its node"
	}
	return "reconnect the disk, or replace it"
}

// restore brings a recorded file system into the state that the record demands.
func (p *pass) restore(ctx context.Context, f *fileSystem) error {
	sys, dead := p.mounted(f)
	switch {
	case f.State == forgotten || f.Released:
		return p.unmount(ctx, f)
	case sys != "" && f.State == ready:
		p.observe(f, sys)
		return nil
	case dead:
		if err := p.detach(ctx, f); err != nil {
			return err
		}
	}
	if f.Held {
		return fmt.Errorf("%w: %s is held for a repair: afterwards, run %s on its node", block.ErrPrecondition, f.Seen.Device, p.endHoldCommand(f))
	}
	s, err := p.locate(ctx, f)
	switch {
	case f.State == formatting && errors.Is(err, block.ErrNotFound):
		return nil // mkfs wrote no superblock, so the name's pin decides
	case err != nil:
		return err
	case f.State == formatting && s.label == labelUnfinished:
		if err := errors.Join(s.checkShape(), s.checkUnused()); err != nil {
			return err
		}
		if err := p.makeXFS(ctx, s.device, f.UUID, true); err != nil {
			return err
		}
	case sys == "" && !p.Unrestricted && !p.isListed(s.device): // it could be another server's
		if err := s.checkUnused(); err != nil {
			return err
		}
	}
	return p.finish(ctx, s.device, f)
}

// erased reports whether a listed device is the hardware of a file system, but lacks it.
func (p *pass) erased(ctx context.Context, f *fileSystem) bool {
	if sys, _ := p.mounted(f); sys != "" || f.State != ready {
		return false
	}
	return p.lists(func(d device) bool {
		if d.pin() != f.Pin {
			return false
		}
		s, err := p.superblock(ctx, d)
		return err == nil && s.uuid != f.UUID
	})
}

// finish records a complete file system, and mounts it.
func (p *pass) finish(ctx context.Context, d device, f *fileSystem) error {
	f.State, f.Attempt = ready, formatAttempt{}
	p.observe(f, d.sys)
	for _, name := range f.Names {
		delete(p.record.Pins, name)
	}
	if err := p.save(p.record); err != nil && !p.storedAsWanted(f.UUID) { // --data may be full
		return err
	}
	if sys, _ := p.mounted(f); sys != "" {
		return nil
	}
	return p.mount(ctx, d, f)
}

// storedAsWanted reports whether the record's file already demands the mount of a file system.
func (h *Host) storedAsWanted(uuid block.UUID) bool {
	r, err := h.load()
	return err == nil && r.byUUID(uuid) != nil && r.byUUID(uuid).wanted()
}

// admit makes a disk of the device that has a name now. If the operator has just named the device,
// it cannot have been renamed since.
func (p *pass) admit(ctx context.Context, name string, justNamed bool) (*fileSystem, error) {
	d, err := p.lookUp(name)
	if err != nil {
		return nil, err
	}
	pin := d.pin()
	if _, pinned := p.record.Pins[name]; !pinned { // before any read, which may hang
		p.record.Pins[name] = pin
	}
	s, err := p.superblock(ctx, d)
	if err != nil {
		return nil, err
	}
	if p.adoptable(s) {
		if known := p.record.byUUID(s.uuid); known != nil && justNamed {
			known.Released = false
		}
		return p.adopt(ctx, d, s.uuid)
	}
	if !justNamed {
		if err := p.checkPin(d, pin); err != nil {
			return nil, err
		}
	}
	p.record.Pins[name] = pin
	if err := p.checkBlank(ctx, d); err != nil {
		return nil, err
	}
	if !justNamed {
		if err := p.checkNoStray(ctx, d); err != nil {
			return nil, err
		}
	}
	return p.format(ctx, d, pin)
}

func (p *pass) adoptable(s superblock) bool {
	known := p.record.byUUID(s.uuid)
	return s.label == labelReady || s.label == labelUnfinished && known != nil && known.State == formatting
}

func (p *pass) checkPin(d device, pin string) error {
	if first, ok := p.record.Pins[d.path]; ok && first != pin {
		return refusal(d, "the name may have meant another device when it was listed (then %s, now %s): "+
			"run %s on its node if this is the right one", first, pin, p.ForgetCommand(d.path))
	}
	return nil
}

// checkNoStray refuses to format while the name's real disk may be present under another name.
func (p *pass) checkNoStray(ctx context.Context, d device) error {
	all, err := p.sighted(ctx, d.isLoop())
	for _, s := range all {
		switch f := p.record.byUUID(s.uuid); {
		case s.label != labelReady || p.isListed(s.device):
		case f != nil && f.Adopted && f.wanted():
			return refusal(d, "this server uses %s, which is not listed, so the devices may have been renamed: "+
				"list both, or add the new disk while the server runs", s.path)
		case f == nil && s.checkUnused() == nil:
			return refusal(d, "%s has a Gabion file system that is not listed, so the devices may have been renamed: "+
				"use %[1]s instead, list both, or erase it if its data is not needed", s.path)
		}
	}
	return err
}

// adopt records a name for the Gabion file system on its device.
func (p *pass) adopt(ctx context.Context, d device, uuid block.UUID) (*fileSystem, error) {
	if err := d.checkShape(); err != nil {
		return nil, err
	}
	f := p.record.byUUID(uuid)
	if f == nil || f.State == forgotten {
		f = &fileSystem{UUID: uuid, Loop: d.isLoop(), State: ready}
		if sys, _ := p.mounted(f); sys == "" {
			if err := d.checkUnused(); err != nil {
				return nil, err
			}
		}
		p.record.FileSystems = append(slices.DeleteFunc(p.record.FileSystems, func(old *fileSystem) bool { return old.UUID == uuid }), f)
	}
	if !slices.Contains(f.Names, d.path) {
		f.Names = append(f.Names, d.path)
	}
	delete(p.record.Pins, d.path)
	return f, p.restore(ctx, f)
}

func (p *pass) format(ctx context.Context, d device, pin string) (*fileSystem, error) {
	// While the device is open, the kernel gives its name to no other.
	held, err := os.Open(d.path)
	if err != nil {
		return nil, refusal(d, "it cannot be opened (%v): use another device", err)
	}
	defer held.Close()
	if now, err := p.lookUp(d.path); err != nil || now.pin() != pin {
		return nil, refusal(d, "it changed while it was checked: try again")
	}
	f := &fileSystem{UUID: block.NewUUID(), Names: []string{d.path}, Loop: d.isLoop(), State: formatting}
	if earlier := p.record.named(d.path, formatting); len(earlier) > 0 {
		f = earlier[0]
		f.Loop = d.isLoop()
	} else {
		p.record.FileSystems = append(p.record.FileSystems, f)
	}
	f.Pin, f.Size, f.Attempt = pin, d.size(), formatAttempt{Began: time.Now().UTC()}
	if err := p.save(p.record); err != nil {
		return nil, err
	}
	if err := p.makeXFS(ctx, d, f.UUID, false); err != nil {
		if left, err := p.sample(ctx, d); err == nil {
			f.Attempt.Left = &left
		}
		return nil, errors.Join(err, p.save(p.record))
	}
	// Find it as the start after a reboot would, which reveals a second path to the device.
	clear(p.sightings)
	found, err := p.locate(ctx, f)
	if err != nil {
		return f, err
	}
	return f, p.finish(ctx, found.device, f)
}

// makeXFS carries out steps 2 and 3 of "Formatting" in DESIGN.md. Unless it may overwrite,
// mkfs.xfs looks for signatures once more.
func (h *Host) makeXFS(ctx context.Context, d device, uuid block.UUID, overwrite bool) error {
	prototype, err := h.prototype()
	if err != nil {
		return fmt.Errorf("%w: formatting %s: %w", block.ErrIO, d.path, err)
	}
	defer prototype.Close()
	usage, _ := tool.Command{Program: find("mkfs.xfs")}.RunContext(ctx) // the real run reports a missing program
	// -K, because discarding a large device can take longer than changeLimit. The first trim does that.
	args := append(fsfeature.XFS(usage.Stderr), "-q", "-K", "-m", "uuid="+uuid.String(), "-L", labelUnfinished, "-p", "/proc/self/fd/3", d.path)
	if overwrite {
		args = append([]string{"-f"}, args...)
	}
	t := runner{limit: changeLimit, device: d.path, sys: d.sys, file: prototype}
	if _, err := t.run(ctx, "mkfs.xfs", args...); err != nil {
		return err
	}
	if _, err := t.run(ctx, "xfs_db", "-x", "-c", "label "+labelReady, d.path); err != nil {
		return err
	}
	// xfs_db exits with 0 after most failures.
	s, err := h.superblock(ctx, d)
	if err == nil && s != (superblock{uuid, labelReady}) {
		err = fmt.Errorf("%w: %s does not show the file system that was just made: check the kernel log", block.ErrIO, d.path)
	}
	return err
}

// prototype returns the file that makes mkfs.xfs give the root directory to the owner of --data.
func (h *Host) prototype() (*os.File, error) {
	var owner unix.Stat_t
	if err := unix.Stat(h.data, &owner); err != nil {
		return nil, err
	}
	fd, err := unix.MemfdCreate("prototype", unix.MFD_CLOEXEC)
	if err != nil {
		return nil, err
	}
	f := os.NewFile(uintptr(fd), "prototype")
	if _, err := fmt.Fprintf(f, "gabion\n0 0\nd--700 %d %d\n$\n", owner.Uid, owner.Gid); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}
