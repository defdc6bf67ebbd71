package peer

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"time"

	"golang.org/x/sys/unix"
)

// commandTimeout bounds each command, and the removal of the volumes that an interrupted run left.
const commandTimeout = 5 * time.Minute

// Described is a running system that the user describes in a file. The harness neither starts nor
// stops it.
type Described struct {
	description description
	volumes     []*describedVolume
}

// LoadDescribed reads the description of a system. It runs none of the commands in it.
func LoadDescribed(file string) (*Described, error) {
	text, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	d, err := parseDescription(text)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", file, err)
	}
	return &Described{description: d}, nil
}

// Name returns the name that the description gives the system.
func (p *Described) Name() string { return p.description.Name }

// Replicas returns the number of replicas that the system keeps.
func (p *Described) Replicas() int { return p.description.Replicas }

// Start checks that the system's processes, programs and devices exist.
func (p *Described) Start(context.Context, Setup) (Info, error) {
	d := p.description
	for _, pid := range d.PIDs {
		if _, err := os.Stat(fmt.Sprint("/proc/", pid)); err != nil {
			return Info{}, fmt.Errorf(`process %d is not running; start the system and update "pids"`, pid)
		}
	}
	for _, command := range []template{d.Create, d.Delete, d.Snapshot, d.DeleteSnapshot} {
		if len(command) == 0 {
			continue
		}
		if _, err := exec.LookPath(command[0]); err != nil {
			return Info{}, fmt.Errorf("%w; a command is an array of the program and each of its arguments", err)
		}
	}
	devices, err := deviceNumbers(d.Devices)
	if err != nil {
		return Info{}, err
	}
	return Info{
		Version: d.Version, Replicas: d.Replicas, Durability: d.Durability, Reused: len(d.Create) == 0,
		TLS: featureOf(d.TLS), Checksums: featureOf(d.Checksums), Devices: devices,
	}, nil
}

func deviceNumbers(paths []string) (numbers []uint64, err error) {
	for _, path := range paths {
		var node unix.Stat_t
		switch err := unix.Stat(path, &node); {
		case err != nil:
			return nil, fmt.Errorf(`%s: %w; start the system and update "devices"`, path, err)
		case node.Mode&unix.S_IFMT != unix.S_IFBLK:
			return nil, fmt.Errorf(`%s is not a block device; remove it from "devices"`, path)
		case slices.Contains(numbers, node.Rdev):
			return nil, fmt.Errorf(`"devices" names the device %s twice`, path)
		}
		numbers = append(numbers, node.Rdev)
	}
	return numbers, nil
}

// Create implements Peer. Without a command for that, it lends the one existing volume.
func (p *Described) Create(ctx context.Context, name string, size int64) (Volume, error) {
	d := p.description
	p.volumes = slices.DeleteFunc(p.volumes, func(v *describedVolume) bool { return v.deleted })
	if len(d.Create) == 0 && len(p.volumes) > 0 {
		return nil, Unsupported("it has only one volume")
	}
	if len(d.Create) == 0 && size > d.Size {
		return nil, Unsupported(fmt.Sprintf("its volume has %d bytes, and the case needs %d", d.Size, size))
	}
	v := &describedVolume{system: d, name: name, size: size}
	// An interrupted command could leave a volume that Stop does not know of.
	if err := v.run(context.WithoutCancel(ctx), d.Create, ""); err != nil {
		return nil, err
	}
	p.volumes = append(p.volumes, v)
	if len(d.Snapshot) > 0 {
		return describedSnapshotter{v}, nil
	}
	return v, nil
}

// Stop deletes the remaining volumes, because the system outlives the run.
func (p *Described) Stop() error {
	ctx, cancel := context.WithTimeout(context.Background(), commandTimeout)
	defer cancel()
	var errs []error
	for _, v := range p.volumes {
		errs = append(errs, v.Delete(ctx))
	}
	return errors.Join(errs...)
}

type describedVolume struct {
	system       description
	name         string
	size         int64
	snapshots    []string // not yet deleted, oldest first
	deleted      bool
	writeThrough bool
}

func (v *describedVolume) expand(t template, snapshot string) []string {
	return t.expand(map[string]string{
		volumeName: v.name, volumeSize: strconv.FormatInt(v.size, 10), snapshotName: snapshot,
	})
}

// run runs a command of the description, if it has that command.
func (v *describedVolume) run(ctx context.Context, command template, snapshot string) error {
	if len(command) == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	args := v.expand(command, snapshot)
	return Run(ctx, args[0], args[1:]...)
}

func (v *describedVolume) Target() Target {
	options := v.system.Fio
	if v.writeThrough {
		options = slices.Concat(options, v.system.WriteThrough)
	}
	return Target{Options: v.expand(options, ""), Env: v.system.Env, PIDs: v.system.PIDs}
}

func (v *describedVolume) WriteThrough(context.Context) error {
	if v.system.WriteThrough == nil {
		return Unsupported(`its description has no "write_through"`)
	}
	v.writeThrough = true
	return nil
}

func (v *describedVolume) Delete(ctx context.Context) error {
	if v.deleted {
		return nil
	}
	for len(v.snapshots) > 0 {
		if err := (describedSnapshotter{v}).DeleteSnapshot(ctx, v.snapshots[0]); err != nil {
			return err
		}
	}
	err := v.run(ctx, v.system.Delete, "")
	v.deleted = err == nil
	return err
}

// describedSnapshotter is a volume of a system whose description has commands for snapshots.
type describedSnapshotter struct{ *describedVolume }

func (v describedSnapshotter) Snapshot(ctx context.Context, name string) error {
	if err := v.run(context.WithoutCancel(ctx), v.system.Snapshot, name); err != nil {
		return err
	}
	v.snapshots = append(v.snapshots, name)
	return nil
}

func (v describedSnapshotter) DeleteSnapshot(ctx context.Context, name string) error {
	if err := v.run(ctx, v.system.DeleteSnapshot, name); err != nil {
		return err
	}
	v.snapshots = slices.DeleteFunc(v.snapshots, func(other string) bool { return other == name })
	return nil
}
